"""Maps an error to an exit code and a one-line message: what happened, where, and what to do next.

Scripts rely on the exit codes, so their meanings must never change. This module never prints.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftkv.protocol.error_details import Details
    from raftkv.protocol.errors import RaftKVError

TRACEBACK_VARIABLE = "RAFTKV_TRACEBACK"


class ExitCode(IntEnum):
    """The exit statuses of all commands. docs/using/scripts.md explains them to users."""

    DONE = 0
    REFUSED = 1  # the server said no: CAS mismatch, bad gid, Locked, Busy, TooLarge, …
    USAGE = 2
    UNAVAILABLE = 3  # no server or no leader before --timeout
    NOT_FOUND = 4  # key not found
    UNHEALTHY = 5
    OUTCOME_UNKNOWN = 6  # or expired: the write may have applied
    CONFLICT = 7  # transaction aborted by a conflict: safe to run again
    LOCK_LOST = 8
    DIFFERENT = 9
    REFUSED_FOR_GOOD = 78  # a daemon that would be refused again after a restart: EX_CONFIG of sysexits.h
    CANNOT_EXECUTE = 126  # the command after --, as in a Unix shell
    COMMAND_NOT_FOUND = 127
    INTERRUPTED = 130


class UsageError(Exception):
    """The command can't be understood, and nothing was sent to a server. str() says why in one line for people."""


class LocalFailure(Exception):
    """A command has failed, and says itself why: a port is in use, say, or a shard hasn't arrived in time.

    str() is one line for people, and `exit_code` the exit status of the program.
    """

    def __init__(self, message: str, exit_code: int = ExitCode.REFUSED) -> None:
        super().__init__(message)
        self.exit_code = exit_code


class ProgramFailed(LocalFailure):
    """The program after `--` has failed, and `exit_code` is its status. A one-shot command passes it on silently."""


def exit_code_of(error: BaseException) -> int:
    """Return the exit code of a command that ends with `error`."""
    if isinstance(error, UsageError):
        return ExitCode.USAGE
    if isinstance(error, LocalFailure):
        return error.exit_code
    if isinstance(error, KeyboardInterrupt):
        return ExitCode.INTERRUPTED
    from raftkv.protocol import errors

    if isinstance(error, errors.Interrupted):
        return ExitCode.INTERRUPTED
    if isinstance(error, errors.OutcomeUnknown | errors.Expired):
        return ExitCode.OUTCOME_UNKNOWN
    if isinstance(error, errors.Unconfirmed):
        return ExitCode.UNAVAILABLE
    if isinstance(error, errors.Conflict | errors.Aborted):
        return ExitCode.CONFLICT
    # NotLeader and WrongGroup are answers of one server; when they outlive all retries, nobody served.
    # Of a broken connection the SDK makes OutcomeUnknown when it was a write.
    if isinstance(error, errors.Unavailable | errors.NotLeader | errors.WrongGroup | errors.ConnectionLost):
        return ExitCode.UNAVAILABLE
    return ExitCode.REFUSED


def describe(
    error: BaseException, *, controllers: tuple[str, ...] = (), command: str = "", is_batch: bool = False
) -> str:
    """Return one line on `error`: what happened, where, and what to do next.

    The `controllers` are named if no server was available and the error names no address. If the caller puts the name
    of the command before the line, it says so by `command`, and the line doesn't repeat it. With `is_batch`, the
    failed request was one of several, so the line doesn't say that nothing was written.
    """
    text = one_line(str(error) or type(error).__name__)
    if isinstance(error, UsageError | LocalFailure):
        return text
    from raftkv.protocol import errors

    if not isinstance(error, errors.RaftKVError):
        return f"{type(error).__name__}: {text}"
    if isinstance(error, errors.WrongType):
        return f"{one_line(error.problem)}; `Show KEY` prints a key of any type, and a Redis client can change it"
    if is_batch and error.unwritten is not None:
        text = one_line(error.unwritten.text(with_outcome=False))
    details = error.details
    if isinstance(error, errors.Unavailable) and _is_told(details, command):
        text = one_line(details.problem)
    names_address = bool(details.tried) or isinstance(error, errors.Unconfirmed)
    if exit_code_of(error) is ExitCode.UNAVAILABLE and controllers and not names_address:
        text = f"{text} (controllers {', '.join(controllers)})"
    from raftkv.client.rpc.retry import is_uninitialized

    if is_uninitialized(details.tried):
        return text
    advice = _advice_if_nothing_listens(details) or _advice(error)
    if command == "Status" and isinstance(error, errors.Unavailable):
        advice = f"{advice}; if the controllers' disks are lost, see `raftkv manual recovery`".removeprefix("; ")
    if not advice:
        return text
    return f"{text.rstrip('.')}; {advice}"


def _is_told(details: Details, command: str) -> bool:
    """Return whether an error needn't say which request failed, because its line begins with that `command`.

    A query of the shard map is part of many commands, and is never named. A request with a key that is long or has a
    quote in it is named all the same, because the key may look different behind the command.
    """
    if not command or details.command not in (command.lower(), "query"):
        return False
    from raftkv.protocol.errors import SHOWN_BYTES_MAX

    return details.key is None or (len(details.key) <= SHOWN_BYTES_MAX and b"'" not in details.key)


def _advice_if_nothing_listens(details: Details) -> str:
    """Return what to do next if every address that was tried refused the connection; otherwise an empty text."""
    if not details.tried or not details.sought or not all(one.is_refused for one in details.tried):
        return ""
    if details.sought == "controllers":
        return "no controller is listening; start a local cluster with `raftkv local up`, or specify --controllers"
    what_to_do = "" if details.advises_majority else ": restart a majority"
    return f"none of these replicas is running{what_to_do}; `raftkv-ctl Status` lists all replicas"


def _advice(error: RaftKVError) -> str:
    """Return what the user can do next after such an error; empty if the error's own text says it."""
    from raftkv.protocol import errors

    advice: list[tuple[type[RaftKVError], str]] = [  # only where the error's own text doesn't say it
        (errors.ShuttingDown, ""),
        (errors.Unavailable, "check `raftkv-ctl Status`, or increase --timeout"),
        (errors.NotLeader, "check `raftkv-ctl Status`, or increase --timeout"),
        (errors.WrongGroup, "check `raftkv-ctl Query` and `raftkv-ctl Status`"),
        (errors.ConnectionLost, "retry, or check `raftkv-ctl Status`"),
        (errors.GroupExists, "`raftkv-ctl Wait` waits for the shards that are still migrating to the group"),
        (errors.Denied, "an admin can grant permissions with `raftkv-ctl Allow`"),
        (errors.CasMismatch, "read the key again before retrying"),
        (errors.VersionMismatch, "read the key again before retrying"),
        (
            errors.WrongCluster,
            "if the cluster was recreated, restart this shell to reconnect",
        ),
    ]
    return next((text for kind, text in advice if isinstance(error, kind)), "")


def one_line(text: str) -> str:
    """Return `text` with line ends and control characters escaped: an error is one line whatever a key contains."""
    shown = (char if char.isprintable() else char.encode("unicode_escape").decode("ascii") for char in text)
    return "".join(shown)


def describe_bug(error: BaseException) -> str:
    """Return the line for an error that nothing was meant to raise."""
    return f"this is a bug: {type(error).__name__}: {error}; set {TRACEBACK_VARIABLE}=1 for a traceback"
