"""The command table entries of Lock, Elect, Keep and Locks. Their implementations are imported on first use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import VALUE_FILE, Argument, Call, Command, Flag, InTransaction, Option
from raftkv.cli.interpreter.databases import database_prefix
from raftkv.cli.interpreter.words import escape_bytes
from raftkv.cli.output.forms import Forms, json_bytes, printable
from raftkv.cli.output.results import Done, Result
from raftkv.protocol.durations import LIFETIME_S_MAX, parse_duration, parse_lifetime

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.cli.kv.locks_listing import LockList
    from raftkv.client.recipes.observers import Leader

    LeaderChange = tuple[bytes, Leader | None]
    """The name of an election, and its new leader."""

TTL_S_DEFAULT = 10.0
SEARCH_S_DEFAULT = 1.0
KILL_MODES = ("group", "mixed")


async def lock(session: Session, call: Call) -> Result:
    """In a transaction, lock keys until it ends. Otherwise run a program while holding a named lock."""
    txn = session.open_transaction(call.options)
    if txn is not None:
        _refuse_options(call, "in a transaction")
        await txn.lock(*call.words)
        return Done()
    if not call.program:
        where = "one-shot commands can't use one" if session.one_shot else "Begin opens one"
        raise UsageError(f"Lock: no transaction is open; {where}; for a named lock, use Lock NAME -- COMMAND")
    if len(call.words) > 1:
        raise UsageError("Lock takes one NAME before -- COMMAND; nest Lock commands to hold several locks")
    from raftkv.cli.kv.locks import hold

    kv = session.kv(call.options)
    return await hold(session, call, kv.lock(_name(call), ttl_s=_ttl_s(call), wait_s=call.options.get("wait")))


async def elect(session: Session, call: Call) -> Result:
    """Run a program as the leader of an election, or report the election's leaders."""
    from raftkv.cli.kv.locks import hold, observe

    if call.options.get("observe"):
        if len(call.words) > 1 or call.program:
            raise UsageError("Elect --observe takes no VALUE and no COMMAND")
        _refuse_options(call, "with --observe")
        return observe(session, call)
    if len(call.words) < 2 or not call.program:
        raise UsageError("Elect needs either VALUE -- COMMAND, or --observe")
    name, value = _name(call), call.words[1]
    if not value:
        raise UsageError("Elect: VALUE is empty, which observers would read as no leader")
    kv = session.kv(call.options)
    return await hold(session, call, kv.campaign(name, value, ttl_s=_ttl_s(call), wait_s=call.options.get("wait")))


async def keep(session: Session, call: Call) -> Result:
    """Keep a key alive while a program runs, or until a signal arrives."""
    from raftkv.cli.kv.locks import hold

    check_kill_mode(call)
    key, value = _name(call), call.words[1]
    return await hold(session, call, session.kv(call.options).keep(key, value, ttl_s=_ttl_s(call)))


async def locks(session: Session, call: Call) -> Result:
    from raftkv.cli.kv.locks_listing import survey
    from raftkv.protocol.replies.locks import SEARCH_MS_MAX

    search_s = call.options.get("search", SEARCH_S_DEFAULT)
    if search_s * 1000 > SEARCH_MS_MAX:
        raise UsageError(f"Locks: --search must be at most {SEARCH_MS_MAX // 60_000}m")
    return await survey(session.kv(call.options), call.words[0] if call.words else b"", search_s)


def _lock_lines(result: LockList) -> list[str]:
    from raftkv.cli.kv.locks_listing import lines

    return lines(result)


def _locks_object(result: LockList) -> dict[str, Any]:
    from raftkv.cli.kv.locks_listing import json_object

    return json_object(result)


def check_kill_mode(call: Call) -> None:
    """Raise UsageError if --kill-mode has no command to apply to."""
    if KILL_MODE.key in call.options and not call.program:
        raise UsageError(f"{call.command.name}: --kill-mode needs -- COMMAND")


def _name(call: Call) -> bytes:
    """Return the name to hold. An empty one stays empty with --db, so that the SDK refuses it."""
    return b"" if call.words[0] == database_prefix(call) else call.words[0]


def _ttl_s(call: Call) -> float:
    from raftkv.client.recipes.kept_key import TTL_S_MIN

    ttl_s: float = call.options.get("ttl", TTL_S_DEFAULT)
    if ttl_s < TTL_S_MIN:
        raise UsageError(f"{call.command.name}: --ttl must be at least {TTL_S_MIN * 1000:g}ms")
    return ttl_s


def _refuse_options(call: Call, where: str) -> None:
    for option in (_TTL, _WAIT, KILL_MODE):
        if option.key in call.options:
            raise UsageError(f"{call.command.name}: {option.names[0]} is not allowed {where}")


def _parse_wait(text: str) -> float:
    return parse_duration(text, LIFETIME_S_MAX, may_be_zero=True)


def _parse_kill_mode(text: str) -> str:
    if text not in KILL_MODES:
        raise ValueError(f"{text!r} is not a kill mode; use group or mixed")
    return text


def _leader_line(change: LeaderChange) -> list[bytes]:
    _, leader = change
    return [b"" if leader is None else escape_bytes(leader.value)]


def _leader_row(change: LeaderChange) -> list[str]:
    _, leader = change
    return ["(no leader)" if leader is None else printable(leader.value)]


def _leader_object(change: LeaderChange) -> dict[str, Any]:
    name, leader = change
    return {
        "name": json_bytes(name),
        "value": None if leader is None else json_bytes(leader.value),
        "holder_id": None if leader is None else leader.holder_id,
    }


_LEADERS = Forms(plain=_leader_line, json=_leader_object, table=_leader_row)
_TTL = Option(
    ("--ttl",),
    "how long the key survives without a renewal",
    parse_lifetime,
    "TIME",
    f"{TTL_S_DEFAULT:g}s",
    variable=False,
)
_WAIT = Option(
    ("--wait",),
    "exit with code 1 if another client still holds it after TIME; 0 tries once",
    _parse_wait,
    "TIME",
    "no limit",
    variable=False,
)
KILL_MODE = Option(
    ("--kill-mode",),
    "group also signals COMMAND's children; mixed signals only COMMAND, until the final SIGKILL",
    _parse_kill_mode,
    "MODE",
    "group",
    variable=False,
    choices=KILL_MODES,
)
_SEARCH = Option(
    ("--search",),
    "how long each group searches its expiring keys for the locks of dead holders",
    _parse_wait,
    "TIME",
    f"{SEARCH_S_DEFAULT:g}s",
    variable=False,
)
_TOPIC = "Locks and elections"

LOCK_COMMANDS = (
    Command(
        "Lock",
        "run a command under a lock, or lock in a transaction",
        lock,
        (Argument("KEY", many=True, completes="keys"),),
        (_TTL, _WAIT, KILL_MODE),
        details=(
            "Lock NAME -- COMMAND waits for the lock NAME, which is a key, runs COMMAND, and releases the lock.\n"
            "RAFTKV_FENCE holds the fencing token, which exceeds that of every earlier holder.\n"
            "Exits with COMMAND's status. If the lock is lost, COMMAND and its descendants get SIGTERM and then\n"
            "SIGKILL, and the exit code is 8.\n"
            "\n"
            "In a transaction, Lock KEY … takes pessimistic write locks until Commit or Abort; other clients can\n"
            "still read the keys. It waits for the current holder, unless that transaction is younger (it requested\n"
            "its first lock later). The younger one is then aborted with exit code 7 and should be retried\n"
            "(wound-wait deadlock prevention).\n"
            "A dead client's locks are released within seconds, provided that a majority of the controllers is up."
        ),
        examples=(
            "Lock migration -- ./migrate.sh --verbose",
            "Lock report --wait 0 --ttl 30s -- make report",
            "Lock account:1 account:2",
        ),
        in_transaction=InTransaction.PART,
        topic=_TOPIC,
        takes_program=True,
    ),
    Command(
        "Elect",
        "run a command as leader, or observe the leader",
        elect,
        (Argument("NAME", completes="keys"), Argument("VALUE", required=False, is_value=True)),
        (
            _TTL,
            _WAIT,
            KILL_MODE,
            VALUE_FILE,
            Flag(("--observe",), "print the leader's VALUE, and then each change", variable=False, forms=_LEADERS),
        ),
        details=(
            "Works like Lock NAME -- COMMAND, and publishes VALUE, such as an address, while it is the leader.\n"
            "--observe runs until it is interrupted. In plain output, an empty line means that there is no leader."
        ),
        examples=("Elect scheduler host1:8080 -- ./scheduler", "Elect scheduler --observe"),
        topic=_TOPIC,
        takes_program=True,
    ),
    Command(
        "Keep",
        "keep KEY alive while a command runs, or until Ctrl-C",
        keep,
        (Argument("KEY", completes="keys"), Argument("VALUE", is_value=True)),
        (_TTL, KILL_MODE, VALUE_FILE),
        details=(
            "Stores VALUE with a TTL, overwriting any previous value, renews it, and deletes KEY at the end.\n"
            "Exits with COMMAND's status. If KEY is deleted, overwritten or not renewed in time, COMMAND is stopped\n"
            "as with Lock, and the exit code is 8."
        ),
        examples=("Keep web:host1 10.0.0.1:8080 -- ./server", "Keep maintenance on --ttl 30s"),
        topic=_TOPIC,
        takes_program=True,
    ),
    Command(
        "Locks",
        "list named locks and elections, and their holders",
        locks,
        (Argument("PREFIX", required=False, completes="keys"),),
        (_SEARCH,),
        details=(
            "Shows the holder's host, process and user, the time since it acquired the lock, and the number of\n"
            "waiters. Only locks whose keys you may read are listed.\n"
            "Exits with 5 if a group's locks are missing. For the locks of transactions, see `raftkv-ctl Txns`."
        ),
        examples=("Locks", "Locks jobs/ -o json"),
        forms=Forms(plain=_lock_lines, json=_locks_object),
        in_transaction=InTransaction.BESIDE,
        topic=_TOPIC,
    ),
)
