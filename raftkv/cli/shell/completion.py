"""Tab completion in the shell: commands, options, and arguments whose kind the command table declares.

It never contacts a server: candidates come from the table, the session's cache, which `tab.py` fills, or the file
system. Commands and options match case-insensitively, keys case-sensitively.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from prompt_toolkit.completion import CompleteEvent, Completer, Completion
from prompt_toolkit.document import Document

from raftkv.cli.interpreter.command_table import AnyOption, Argument, Command, CommandTable
from raftkv.cli.interpreter.words import quote_word
from raftkv.cli.output.forms import as_typed, ranges
from raftkv.cli.shell.known import Known
from raftkv.cli.shell.typed_line import Role, TypedWord, begin_word, typed_commands
from raftkv.client.ranges.names import DELIMITERS
from raftkv.protocol.users import BY_NAME

CANDIDATES_MAX = 100
FILES_SEEN_MAX = 2_000


class Candidate(NamedTuple):
    """A completion to offer: `text` would replace the line from position `start` on; `meta` explains it."""

    start: int
    text: str
    meta: str = ""


class LineCompleter(Completer):
    """Gives prompt_toolkit the completions, which it asks for at every key."""

    def __init__(self, table: CommandTable, known: Known) -> None:
        self._table = table
        self._known = known

    def get_completions(self, document: Document, complete_event: CompleteEvent) -> Iterable[Completion]:
        """Yield the completions of the word at the cursor."""
        text = document.text_before_cursor
        for candidate in candidates(self._table, self._known, text, asked=complete_event.completion_requested):
            word, following = candidate.text, document.current_char
            is_inside_quotes = following in ("'", '"') and text[candidate.start :].startswith(following)
            if is_inside_quotes and word.startswith(following):
                word = word.removesuffix(following)
            yield Completion(word, candidate.start - len(text), display_meta=candidate.meta)


def candidates(table: CommandTable, known: Known, text: str, *, asked: bool = True) -> list[Candidate]:
    """Return the completions of the word at the end of `text`.

    Unless the user has `asked` by Tab, a word that hasn't begun or is already complete gets no candidates.
    """
    command = typed_commands(table, text)[-1]
    if command.comment is not None or command.pipe is not None:
        return []
    word = begin_word(table, command, len(text))
    if word.wrong is not None and text[word.start : word.wrong].endswith(f"/{word.quote}"):
        # The user has typed on after a completed directory, such as "my files/".
        word = word._replace(readable=quote_word(word.data + os.fsencode(text[word.wrong :])).decode(), wrong=None)
    if word.wrong is not None or (not asked and word.start == word.end):
        return []
    begins_option = not word.quote and word.readable.startswith("-")
    found: list[Candidate] = []
    for candidate in _of_role(table, known, command.roles, word, begins_option):
        if len(found) == CANDIDATES_MAX:
            break
        found.append(candidate)
    if not asked and [candidate.text for candidate in found] == [text[word.start :]]:
        return []
    return found


def key_prefix(table: CommandTable, text: str) -> bytes | None:
    """Return what has been typed of the key at the end of `text`; None if the last word is not a key."""
    command = typed_commands(table, text)[-1]
    if command.comment is not None or command.pipe is not None:
        return None
    word = begin_word(table, command, len(text))
    role = command.roles[-1]
    taker = role.option if role.kind == "value" else role.argument
    return word.data if word.wrong is None and taker is not None and taker.completes == "keys" else None


def _key_word(key: bytes) -> str:
    """Like `as_typed`, but typing can continue: a hyphen or @ needs no quotes, and after a delimiter they stay open."""
    masked = key[:1] + key[1:].replace(b"-", b"a").replace(b"@", b"a")
    if as_typed(masked).encode() == masked:
        return key.decode()
    return as_typed(key).removesuffix('"' if key.endswith(DELIMITERS) else "")


def _of_role(
    table: CommandTable, known: Known, roles: list[Role], word: TypedWord, begins_option: bool
) -> Iterator[Candidate]:
    role = roles[-1]
    if role.kind == "command":
        yield from _commands(table.commands, word)
    elif role.kind == "value" and role.option is not None:
        yield from _value(known, role.option, word)
    elif role.kind in ("option", "dashes") or (begins_option and role.kind in ("argument", "extra")):
        yield from _options(table, known, role.command, roles, word)
        if role.command is not None and any(each.completes == "files" for each in role.command.arguments):
            yield from _files(word)
    elif role.kind == "argument" and role.argument is not None:
        yield from _argument(table, known, role.argument, word)
    elif role.kind == "program" and word.data:
        yield from _files(word)
    elif role.kind == "extra" and word.start == word.end:
        yield from _options(table, known, role.command, roles, word)


def _commands(commands: Iterable[Command], word: TypedWord) -> Iterator[Candidate]:
    typed = word.data.decode("utf-8", "replace")
    for command in sorted(commands, key=lambda command: command.name):
        if command.name.lower().startswith(typed.lower()):
            name = command.name.lower() if typed and typed.islower() else command.name
            yield Candidate(word.start, name, command.summary)


def _choices(choices: Iterable[str], word: TypedWord) -> Iterator[Candidate]:
    typed = word.data.decode("utf-8", "replace").lower()
    for choice in choices:
        if choice.lower().startswith(typed):
            yield Candidate(word.start, choice)


def _value(known: Known, option: AnyOption, word: TypedWord) -> Iterator[Candidate]:
    """Yield the values of an option: its choices, or what its metavar stands for."""
    yield from _choices(option.choices, word)
    if option.metavar in ("FILE", "PATH", "DIR"):
        yield from _files(word)
    elif option.metavar == "CONTEXT":
        yield from _contexts(known, word)
    elif option.completes == "keys":
        yield from _keys(known, word)


def _keys(known: Known, word: TypedWord) -> Iterator[Candidate]:
    for key in known.keys(word.data):
        yield Candidate(word.start, _key_word(key), "keys" if key.endswith(DELIMITERS) else "key")


def _contexts(known: Known, word: TypedWord) -> Iterator[Candidate]:
    names = (name.encode() for name in known.contexts)
    return (Candidate(word.start, as_typed(name), "context") for name in names if name.startswith(word.data))


def _options(
    table: CommandTable, known: Known, command: Command | None, roles: list[Role], word: TypedWord
) -> Iterator[Candidate]:
    name, equals, value = word.readable.partition("=")
    given = {role.option.key for role in roles[:-1] if role.option is not None}
    own = command.options if command is not None else ()
    for option in (*own, *(option for option in table.options if not option.program_only)):
        if equals:
            if name in option.names:
                typed = TypedWord(word.start + len(name) + 1, word.end, quote_word(os.fsencode(value)).decode())
                for each in _value(known, option, typed):  # only a whole word can be quoted
                    yield Candidate(word.start, f"{name} {each.text}", each.meta) if each.text[0] == '"' else each
        elif option.key not in given:
            shown = option.names[-1]
            if shown.startswith(word.readable.lower()):
                yield Candidate(word.start, shown, option.help)


def _argument(table: CommandTable, known: Known, argument: Argument, word: TypedWord) -> Iterator[Candidate]:
    yield from _choices(argument.choices, word)
    typed = word.data
    if argument.completes == "keys":
        yield from _keys(known, word)
    elif argument.completes == "contexts":
        yield from _contexts(known, word)
    elif argument.completes == "txids":
        yield from _choices(known.txids(), word)
    elif argument.completes == "users":
        yield from (Candidate(word.start, as_typed(name), "user") for name in known.users(typed))
    elif argument.completes == "permissions" and not word.quote:
        *given, last = typed.decode("utf-8", "replace").lower().split(",")
        yield from (
            Candidate(word.end - len(last), name) for name in BY_NAME if name.startswith(last) and name not in given
        )
    elif argument.completes == "commands":
        yield from _commands(table.commands, word)
    elif argument.completes == "gids" and known.shard_map is not None:
        groups = known.shard_map.groups
        start = word.start + typed.rfind(b",") + 1  # Leave takes several, with commas
        last = typed[typed.rfind(b",") + 1 :].decode("utf-8", "replace")
        for gid in sorted(groups):
            if str(gid).startswith(last):
                shards = ranges(known.shard_map.shards_of(gid))
                yield Candidate(start, str(gid), f"shards {shards or '-'} at {', '.join(groups[gid])}")
    elif argument.completes == "departed":
        groups_left = (f"{gid}:{','.join(addresses)}" for gid, addresses in sorted(known.departed.items()))
        yield from (Candidate(word.start, each, "has left") for each in groups_left if each.encode().startswith(typed))
    elif argument.completes == "shards" and known.shard_map is not None:
        for shard, gid in enumerate(known.shard_map.owners):
            if str(shard).startswith(typed.decode("utf-8", "replace")):
                yield Candidate(word.start, str(shard), f"owned by group {gid}" if gid else "unassigned")
    elif argument.completes in ("places", "waiting"):
        yield from _replicas(known, word, is_waiting=argument.completes == "waiting")
    elif argument.completes == "nodes":
        yield from (
            Candidate(word.start, at, state) for at, state in known.nodes.items() if at.encode().startswith(typed)
        )
    elif argument.completes == "files":
        yield from _files(word)
    elif argument.is_value and typed.startswith(b"@") and not typed.startswith(b"@@") and not word.quote:
        for file in _files(word, "@"):  # quotes make the @ literal, so a name that needs them needs --file
            yield file if file.text.startswith("@") else file._replace(text="--file " + file.text.replace("@", "", 1))


def _replicas(known: Known, word: TypedWord, *, is_waiting: bool) -> Iterator[Candidate]:
    """Yield the replicas of all groups, such as 1/2; or the daemons that wait to be admitted, such as 1/3=h4:7100."""
    typed = word.data.decode("utf-8", "replace").lower()
    for name, members in sorted(known.members.items()):
        there = [(f"{name}/{member.replica_id}", member.address) for member in sorted(members.members)]
        if is_waiting:
            there = [(f"{name}/{replica_id}={address}", "waiting") for replica_id, address in members.waiting]
        yield from (Candidate(word.start, text, about) for text, about in there if text.startswith(typed))


def _files(word: TypedWord, mark: str = "") -> Iterator[Candidate]:
    """Yield the files and directories whose path begins with the word after its `mark`, such as the @ of a value.

    Each path means its file to every command: ~ is expanded, and ./ precedes a name that has a special meaning.
    """
    folder, slash, name = os.fsdecode(word.data).removeprefix(mark).rpartition("/")
    try:
        folder = os.path.expanduser(folder + slash)  # noqa: PTH111 - Path's own fails for an unknown user
        with os.scandir(folder or ".") as entries:
            matches = (each.name for each in entries if each.name.startswith(name) and (name or each.name[0] != "."))
            paths = sorted(folder + each for each in islice(matches, FILES_SEEN_MAX))
    except (OSError, ValueError):
        return
    for path in paths:
        is_folder = os.path.isdir(path)  # noqa: PTH112 - Path's own raises PermissionError
        safe = f"{mark}{'./' * path.startswith(('-', '~', '@'))}{path}{'/' * is_folder}"
        yield Candidate(word.start, _file_word(safe, word.quote), "folder" if is_folder else "file")


def _file_word(path: str, quote: str) -> str:
    """Return a word that is read back as `path`. It has quotes if it needs them, or if the user has typed a `quote`."""
    if quote == "'" and quote not in path and path.isprintable():
        return f"'{path}'"
    if not quote and path.isprintable() and not re.search(r"""[ ;&<>|]|\$[({]|\A["'#]""", path):
        return path
    typed = as_typed(os.fsencode(path))
    return typed if typed.startswith('"') else f'"{typed}"'
