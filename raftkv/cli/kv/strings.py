"""Put, Get and the other commands that read or write string values."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.interpreter.command_table import (
    VALUE_FILE,
    Argument,
    Call,
    Command,
    Flag,
    InTransaction,
    Option,
    parse_count,
)
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.kv.expiry import in_one_transaction
from raftkv.cli.kv.key_hints import hint_if_absent
from raftkv.cli.kv.options import IF_VERSION, KEYS_IN_FLIGHT, SNAPSHOT, check_if_version
from raftkv.cli.output.forms import (
    Forms,
    coloured_json,
    json_bytes,
    one_line_of,
    pair_line,
    pair_row,
    terminal_value_lines,
    value_lines,
)
from raftkv.cli.output.results import Done, Found, Missing, Outcome, Result, Values
from raftkv.client.tasks import gather_ordered
from raftkv.machines.counters import COUNTER_MAX, COUNTER_MIN
from raftkv.protocol.durations import parse_lifetime
from raftkv.protocol.errors import CasMismatch, NotRetained, Unavailable

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.kv import RaftKV
    from raftkv.client.txn.transaction import Transaction


class Existence(Outcome, frozen=True):
    """What Exists returns: how many of the keys that were `asked` for were `found`."""

    found: int
    asked: int

    @property
    def exit_code(self) -> ExitCode:
        return ExitCode.DONE if self.found == self.asked else ExitCode.NOT_FOUND


async def put(session: Session, call: Call) -> Result:
    """Store a value."""
    key, value = call.words
    if_version, ttl_s = call.get(IF_VERSION), call.get(TTL)
    keeps_ttl = call.get(KEEP_TTL)
    if keeps_ttl and ttl_s is not None:
        raise UsageError("Put takes --ttl or --keep-ttl, not both")
    txn = session.open_transaction(call.options)
    await check_if_version(session, call, txn)
    if txn is not None:
        await txn.put(key, value, ttl_s=ttl_s, keep_ttl=keeps_ttl)
        return Done()
    client = session.kv(call.options)
    return Done({"version": await client.put(key, value, if_version=if_version, ttl_s=ttl_s, keep_ttl=keeps_ttl)})


async def get(session: Session, call: Call) -> Result:
    """Read a value, or several."""
    if AT_VERSION in call.options:
        return await _get_at_version(session, call)
    txn, for_update = session.open_transaction(call.options), call.get(FOR_UPDATE)
    if txn is None and for_update:
        raise UsageError("Get --for-update is only allowed between Begin and Commit")
    if txn is not None and for_update:
        await txn.lock(*call.words)
    if len(call.words) > 1:
        return Values(_values(session, call))
    async with session.reader(call.options) as kv:
        return await _value(txn or kv, call.words[0])


async def _get_at_version(session: Session, call: Call) -> Result:
    """Return the value that a key had at a version."""
    from raftkv.cli.kv.undo.advice import not_retained

    if session.in_transaction:
        raise UsageError("Get --at-version is not allowed inside a transaction; Commit or Abort it first")
    if len(call.words) > 1 or call.get(SNAPSHOT) or call.get(FOR_UPDATE):
        raise UsageError("Get --at-version takes one key, and neither --snapshot nor --for-update")
    (key,) = call.words
    try:
        found = await session.kv(call.options).get(key, at_version=call.get(AT_VERSION))
    except NotRetained as error:
        raise await not_retained(session, call, error, key, True) from None
    assert found is not None
    return Found(key, found.value, found.version)


async def _value(reader: RaftKV | Transaction, key: bytes) -> Found | Missing:
    found = await reader.get(key)
    return Missing(key) if found is None else Found(key, found.value, found.version)


async def _values(session: Session, call: Call) -> AsyncIterator[Found | Missing]:
    if _needs_atomic_read(session, call):
        with _naming_the_option():
            found = await session.kv(call.options).get_many(call.words)
        for key in call.words:
            hint_if_absent(session, key, key in found)
            yield Found(key, found[key].value, found[key].version) if key in found else Missing(key)
        return
    async with session.reader(call.options) as kv:
        reader = session.open_transaction(call.options) or kv
        for keys in _batches(call.words):
            for value in await gather_ordered((_value(reader, key) for key in keys), KEYS_IN_FLIGHT):
                hint_if_absent(session, value.key, isinstance(value, Found))
                yield value


def _needs_atomic_read(session: Session, call: Call) -> bool:
    """A transaction or a snapshot already makes the reads atomic, and their values need not all be in memory."""
    return len(call.words) > 1 and not session.in_transaction and not (call.get(NO_ATOMIC) or call.get(SNAPSHOT))


@contextmanager
def _naming_the_option() -> Iterator[None]:
    from raftkv.client.multi_get import NOT_ATOMIC

    try:
        yield
    except Unavailable as error:
        if NOT_ATOMIC not in (problem := error.details.problem or ""):
            raise
        text = problem.replace(NOT_ATOMIC, "pass --no-atomic to read each key separately")
        raise LocalFailure(text, ExitCode.UNAVAILABLE) from None


def _batches(keys: Sequence[bytes]) -> list[Sequence[bytes]]:
    return [keys[at : at + KEYS_IN_FLIGHT] for at in range(0, len(keys), KEYS_IN_FLIGHT)]


async def exists(session: Session, call: Call) -> Result:
    """Return how many of the keys exist."""
    if _needs_atomic_read(session, call):
        with _naming_the_option():
            found = await session.kv(call.options).existing(call.words)
        return Existence(sum(hint_if_absent(session, key, key in found) for key in call.words), len(call.words))

    async def key_exists(key: bytes) -> bool:
        return hint_if_absent(session, key, await session.look_up(call.options, key) is not None)

    return Existence(
        sum(await gather_ordered((key_exists(key) for key in call.words), KEYS_IN_FLIGHT)), len(call.words)
    )


async def append(session: Session, call: Call) -> Result:
    """Add bytes to the end of a value."""
    key, suffix = call.words
    txn = session.open_transaction(call.options)
    if txn is not None:
        await txn.append(key, suffix)
        return Done()
    return Done({"version": await session.kv(call.options).append(key, suffix)})


async def cas(session: Session, call: Call) -> Result:
    """Replace a value if it is the expected one (compare and set)."""
    key, expected, new = call.words
    keeps_ttl = call.get(KEEP_TTL)
    if not keeps_ttl and not session.in_transaction:
        return Done({"version": await session.kv(call.options).cas(key, expected, new)})

    async def replace(txn: Transaction) -> Result:
        found = await txn.get(key)
        if found is not None and not found.version and found.value != expected:
            written = f"this transaction has written {show_word(found.value)}"
            raise LocalFailure(f"{call}: compare failed: {written}; nothing was written")
        if found is None or found.value != expected:
            raise CasMismatch(None if found is None else found.value, 0 if found is None else found.version)
        await txn.put(key, new, keep_ttl=keeps_ttl)
        return Done()

    return await in_one_transaction(session, call, replace)


async def incr(session: Session, call: Call) -> Result:
    """Increment a counter, which keeps its expiry. A missing key counts as 0."""
    key, *rest = call.words
    try:
        step = parse_count(rest[0].decode("utf-8", "replace"), COUNTER_MIN, COUNTER_MAX) if rest else 1
    except ValueError as error:
        raise UsageError(f"Incr: {error}") from None

    target = session.open_transaction(call.options) or session.kv(call.options)
    return Done({"value": await target.incr(key, step, ttl_s=call.get(INITIAL_TTL), max_ttl_s=call.get(MAX_TTL))})


def _value_object(result: Found | Missing) -> Mapping[str, Any]:
    if isinstance(result, Missing):
        return {"key": json_bytes(result.key), "value": None}
    return {"key": json_bytes(result.key), "value": json_bytes(result.value), "version": result.version}


VALUE = Forms(
    plain=lambda result: [] if isinstance(result, Missing) else [result.value],
    json=_value_object,
    table=lambda result: [] if isinstance(result, Missing) else value_lines(result.value),
    terminal=lambda result: [] if isinstance(result, Missing) else terminal_value_lines(result.value),
    coloured=coloured_json,
)
"""How Get prints the value of a key. For a missing key it prints nothing, or null in the json format."""


VALUES = Forms(
    plain=lambda one: [] if isinstance(one, Missing) else pair_line((one.key, one.value)),
    json=_value_object,
    table=lambda one: [pair_row(one.key, None if isinstance(one, Missing) else one.value)],
)
"""How Get prints each of several keys: as Scan does. Only a table and json show that one is missing."""


def _existence_object(result: Existence) -> Mapping[str, Any]:
    return {"found": result.found, "asked": result.asked}


EXISTENCE = Forms(plain=lambda result: [str(result.found)], json=_existence_object)
"""How Exists prints how many keys there are."""


_KEY = Argument("KEY", completes="keys")
_KEYS = Argument("KEY", many=True, completes="keys")
_VALUE_HELP = (
    "After --, every argument is literal, so put it before text that you don't control. Otherwise, on the command\n"
    "line, the value - reads standard input, and a value that begins with @ is refused.\n"
    "In scripts and the shell, an unquoted @FILE reads a file, and an unquoted @@ stands for @. Quoted text is\n"
    "literal. Quote spaces and special bytes: \"a b\\n\\x00\" or 'a b'."
)
NO_ATOMIC = Flag(("--no-atomic",), "read several keys one by one, not atomically", variable=False)
KEEP_TTL = Flag(("--keep-ttl",), "keep the key's existing TTL", variable=False)
TTL = Option(
    ("--ttl",),
    "set a TTL: expire the key after TIME, such as 30, 30s, 10m, 1h or 7d",
    parse_lifetime,
    "TIME",
    variable=False,
)
FOR_UPDATE = Flag(("--for-update",), "in a transaction: lock the key first, as Lock does", variable=False)
AT_VERSION = Option(
    ("--at-version",),
    "print the value that KEY had at version N; see Changes",
    parse_count,
    "N",
    variable=False,
)
INITIAL_TTL = Option(
    ("--ttl",), "if this creates the key, expire it after TIME", parse_lifetime, "TIME", variable=False
)
MAX_TTL = Option(
    ("--max-ttl",),
    "if the key would have no TTL or a longer one, expire it after TIME",
    parse_lifetime,
    "TIME",
    variable=False,
)

COMMANDS = (
    Command(
        "Put",
        "store VALUE under KEY",
        put,
        (_KEY, Argument("VALUE", is_value=True)),
        (IF_VERSION, TTL, KEEP_TTL, VALUE_FILE),
        _VALUE_HELP,
        (
            "Put greeting hello",
            'Put "a key" "two\\nlines"',
            "Put photo --file cat.jpg",
            "Put lock me --if-version 0 --ttl 30s",
        ),
        writes=True,
        pipelines=True,
        in_transaction=InTransaction.PART,
        aliases=("set",),
        topic="Keys",
    ),
    Command(
        "Get",
        "print the value of KEY",
        get,
        (_KEYS,),
        (FOR_UPDATE, SNAPSHOT, NO_ATOMIC, AT_VERSION),
        "For a missing key, prints nothing and exits with code 4. `-o json` also shows the version (0 if the open\n"
        "transaction wrote the value). With several keys, prints one KEY<TAB>VALUE line per existing key, as Scan\n"
        "does. The keys are read atomically. For a collection, use Show.",
        ("Get greeting", "Get greeting -o json", "Get user:1 user:2", "Get account --for-update"),
        pipelines=True,
        forms=VALUE,
        forms_of_many=VALUES,
        in_transaction=InTransaction.PART,
        topic="Keys",
    ),
    Command(
        "Exists",
        "print how many of the KEYs exist",
        exists,
        (_KEYS,),
        (NO_ATOMIC,),
        details="The keys are read atomically. Exit code 4 unless all of them exist.",
        examples=("Exists greeting", "Exists user:1 user:2"),
        pipelines=True,
        forms=EXISTENCE,
        in_transaction=InTransaction.PART,
        topic="Keys",
    ),
    Command(
        "Append",
        "append SUFFIX to the value of KEY",
        append,
        (_KEY, Argument("SUFFIX", is_value=True)),
        (VALUE_FILE,),
        "A missing key counts as empty.\n" + _VALUE_HELP,
        ('Append log "one more line\\n"',),
        writes=True,
        pipelines=True,
        in_transaction=InTransaction.PART,
        topic="Keys",
    ),
    Command(
        "Incr",
        "add N (default 1) to a counter and print the result",
        incr,
        (_KEY, Argument("N", required=False)),
        (INITIAL_TTL, MAX_TTL),
        details="An atomic increment; a negative N decrements. A missing key counts as 0. The key keeps its TTL.\n"
        "For a rate limit, use --max-ttl: the counter then expires even if another write has removed its TTL.",
        examples=("Incr visits", "Incr stock:4711 -3", "Incr requests:ann --max-ttl 1m"),
        writes=True,
        pipelines=True,
        forms=one_line_of("{value}"),
        in_transaction=InTransaction.PART,
        topic="Keys",
    ),
    Command(
        "Cas",
        "compare-and-swap: set KEY to NEW if it is EXPECTED",
        cas,
        (_KEY, Argument("EXPECTED", is_value=True), Argument("NEW", is_value=True)),
        (KEEP_TTL, VALUE_FILE),
        "Atomic. Fails with exit code 1 if the key has another value or doesn't exist.\n" + _VALUE_HELP,
        ("Cas counter 41 42",),
        writes=True,
        pipelines=True,
        in_transaction=InTransaction.PART,
        topic="Keys",
    ),
)
