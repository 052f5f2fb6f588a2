"""Dimmed inline hints after the cursor: a command's remaining arguments, or a suggestion from the history.

Arguments are shown where a new token can begin, and the suggestion while a token is being typed. The Right arrow key
accepts the suggestion.
"""

from __future__ import annotations

from prompt_toolkit.auto_suggest import AutoSuggestFromHistory, Suggestion
from prompt_toolkit.buffer import Buffer
from prompt_toolkit.document import Document
from prompt_toolkit.filters import is_done
from prompt_toolkit.layout.processors import ConditionalProcessor, Processor, Transformation, TransformationInput

from raftkv.cli.interpreter.command_table import PROGRAM_USAGE, CommandTable
from raftkv.cli.shell.typed_line import TypedWord, roles_of, typed_commands

HINT_CHARS_MAX = 56
"""So that a hint fits behind the prompt and a command in a window of 80 columns."""


def hint(table: CommandTable, text: str) -> str:
    """Return what the command at the end of `text` still takes, as in its usage line; empty if nothing is known."""
    typed = typed_commands(table, text)[-1]
    command = typed.command
    if (
        command is None
        or typed.pipe is not None
        or typed.is_open
        or any(word.wrong is not None for word in typed.words)
    ):
        return ""
    last, at_its_end = typed.roles[-1], typed.words[-1].end == len(text)
    space = " " if at_its_end else ""
    following = roles_of(table, [*typed.words, TypedWord(len(text), len(text), "")])[-1]
    if following.kind == "value" and following.option is not None:
        return f"{space}{following.option.metavar}"
    if at_its_end and last.kind in ("option", "dashes"):
        return ""
    if following.kind == "program":
        return "COMMAND …" if last.kind == "dashes" else ""
    roles = typed.roles[max(i for i, role in enumerate(typed.roles) if role.kind == "command") :]
    if any(role.kind == "extra" for role in roles):
        return ""
    arguments = [*command.arguments]
    parts = []
    for _ in [role for role in roles if role.kind == "argument"]:
        if not arguments[0].many:
            arguments.pop(0)
        else:
            parts = [f"[{arguments.pop(0).name} …]"]
            break
    parts += [argument.usage for argument in arguments]
    given = {role.option.key for role in typed.roles if role.option is not None}
    options = [option for option in command.typical_options if option.key not in given]
    shown = [f"[{option.usage.split(', ')[-1]}]" for option in options]
    program = [PROGRAM_USAGE] if command.takes_program else []
    parts += shown if len(" ".join(parts + shown + program)) <= HINT_CHARS_MAX else ["[options]"]
    parts += program
    return space + " ".join(parts) if parts else ""


class SuggestEarlierLines(AutoSuggestFromHistory):
    """Suggests an earlier line while a word is being typed."""

    def get_suggestion(self, buffer: Buffer, document: Document) -> Suggestion | None:
        """Return the rest of the latest line that began like this one."""
        if document.text.endswith((" ", "\n")) or "\n" in document.text:
            return None
        return super().get_suggestion(buffer, document)


class ShowHint(Processor):
    """Shows dim behind the last line which arguments its command still takes.

    If the rest of an earlier line is suggested there, it shows nothing.
    """

    def __init__(self, table: CommandTable) -> None:
        self._table = table

    def apply_transformation(self, transformation_input: TransformationInput) -> Transformation:
        """Add the hint to the line that prompt_toolkit is about to draw."""
        document, fragments = transformation_input.document, transformation_input.fragments
        buffer = transformation_input.buffer_control.buffer
        is_last = transformation_input.lineno == document.line_count - 1
        if not is_last or not document.is_cursor_at_the_end or (buffer.suggestion and buffer.suggestion.text):
            return Transformation(fragments)
        return Transformation([*fragments, ("class:hint", hint(self._table, document.text))])


def hints(table: CommandTable) -> Processor:
    """Return what makes prompt_toolkit show the hints while a line is being typed.

    They disappear when the line is accepted.
    """
    return ConditionalProcessor(ShowHint(table), ~is_done)
