"""Confirmation of destructive commands: a prompt on a terminal, and `--yes` otherwise.

The command table marks each destructive option with `danger`. A Leave without --force needs no confirmation, because
the group's shards migrate to other groups and no data is lost.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import AnyOption, Call, Handler
from raftkv.cli.interpreter.options import DRY_RUN, YES, Named
from raftkv.cli.output.results import Done, Nothing, Previewed, Result

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


DANGER: Named[str | None] = Named("danger", None)
"""A preview sets this to replace the option's `danger` with a more exact one."""


def _danger_of(call: Call, cluster: str) -> str | None:
    for option in call.command.options if not _needs_no_question(call) else ():
        if option.danger and _is_given(call, option):
            danger = call.get(DANGER, option.danger)
            return f"{call} {option.names[-1]}{cluster and f' on cluster {cluster}'}: {danger}"
    return None


def _needs_no_question(call: Call) -> bool:
    return call.get(YES) or call.get(DRY_RUN)


def question_about(call: Call, cluster: str) -> str | None:
    """Return the question to ask before a call that loses data and lacks --yes; otherwise None."""
    subject = _danger_of(call, cluster)
    return f"{subject}. Continue? (y/N) " if subject else None


def preview_of(call: Call) -> Call | None:
    """Return a call that tells the user what exactly would be lost, to be carried out before the question.

    Return None if the question says it all, or if there is none.
    """
    if _needs_no_question(call):
        return None
    given = [option.preview for option in call.command.options if option.preview and _is_given(call, option)]
    return replace(call, command=replace(call.command, run=_Preview(given[0]), writes=False)) if given else None


class _Preview(Struct):
    """Runs a preview handler, and keeps its result for `after_preview` instead of printing it."""

    handler: Handler
    result: Result | None = None

    async def __call__(self, session: Session, call: Call) -> Result:
        self.result = await self.handler(session, call)
        return Nothing()


def after_preview(call: Call, preview: Call) -> Call:
    """Return the call to confirm and run once its `preview` has run.

    If the preview found nothing to lose, that is a call that needs no confirmation and only reports the preview's
    result. The real handler must not run unconfirmed, because the data may have changed since.
    """
    assert isinstance(preview.command.run, _Preview)
    result = preview.command.run.result
    if isinstance(result, Previewed):
        return replace(call, options=call.options | result.options)
    if not isinstance(result, Done):
        return call

    async def report(session: Session, call: Call) -> Result:
        return result

    command = replace(call.command, run=report, writes=False)
    return replace(call, command=command, options=call.options.with_value(YES, True))


def _is_given(call: Call, option: AnyOption) -> bool:
    return call.get(option) not in (None, False, ())


def is_yes(answer: str) -> bool:
    """Return whether the answer is `y` or `yes`. Anything that isn't clearly a yes is a no."""
    return answer.strip().lower() in ("y", "yes")


def require_yes(call: Call, cluster: str) -> None:
    """Raise UsageError if a call loses data and has no --yes. This is for callers that can't ask the user."""
    if danger := _danger_of(call, cluster):
        raise UsageError(f"{danger}; pass --yes to confirm")


def ask_once(call: Call, cluster: str) -> bool:
    """Return whether a command that was given on the command line may be carried out.

    If it loses data, the user is asked on the terminal. Without a terminal it needs --yes, or UsageError is raised.
    """
    question = question_about(call, cluster)
    if question is None:
        return True
    if not can_ask():
        require_yes(call, cluster)
    return ask(question)


def ask(question: str) -> bool:
    print(question, end="", file=sys.stderr, flush=True)
    return is_yes(sys.stdin.readline())


def can_ask() -> bool:
    """Whether a one-shot command has a terminal on which to ask the user."""
    return _is_terminal(sys.stdin) and _is_terminal(sys.stderr)


def _is_terminal(stream: object) -> bool:
    isatty = getattr(stream, "isatty", None)
    return isatty is not None and isatty()
