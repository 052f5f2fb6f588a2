"""`View`: a consistent snapshot of a command's keys, and the writes that the command buffers on top of it.

A command on keys reads and writes only its view. A store then commits `changes`, provided that no loaded key has been
written in the meantime. A collection that was only written, and not inspected, is the exception: it may have been
written, as long as its operations still give the same replies (`machines/shardkv/keys/collection_writes.py`).
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final, final

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.copying import Chunks, operations_adding
from raftkv.machines.collections.editor import ABSENT, DAMAGED, Editor
from raftkv.machines.collections.operations import NUMBER, OPERATIONS, STRING, Operation
from raftkv.machines.collections.pages import ELEMENT_WORK_BYTES, SENT_BYTES_MAX, WORK_BYTES_MAX, Budget
from raftkv.machines.records import Found, Item
from raftkv.machines.revisions import ABSENT_MARK
from raftkv.protocol.error_texts import IS_DAMAGED
from raftkv.protocol.errors import BadRequest, TooLarge
from raftkv.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from raftkv.protocol.runtime.long_work import note_work
from raftkv.redis.execution.databases import split
from raftkv.redis.execution.edits import CollectionEdit, FetchPage, PagesMissing
from raftkv.redis.execution.plans import refusal_for
from raftkv.redis.wire.replies import WRONG_TYPE, Refusal

TOO_LONG = f"ERR string exceeds maximum allowed size ({VALUE_BYTES_MAX} bytes)"
KEY_TOO_LONG = f"ERR key exceeds maximum allowed size ({KEY_BYTES_MAX} bytes)"

REPLY_BYTES_MAX = 64 * 1024 * 1024
"""How many bytes of values one command, or one EXEC, may reply with."""

NOT_KEPT = bytes(bytearray(b"a value that was not kept"))
"""Placeholder for a value that was loaded and dropped, because earlier values already total REPLY_BYTES_MAX.

It is compared by identity, since a client may store an equal value. The bytearray makes it a distinct object.
"""

Expiry = tuple[int, int]
"""The `ttl_ms` and `expires_ms` of an `Item`."""
NO_EXPIRY: Final[Expiry] = (0, 0)

Edit = bytes | int
"""A change to an existing value: a suffix to append, or its new TTL in ms (0: it doesn't expire)."""

State = tuple[bool, int]
"""Whether a key exists, and its version. For an absent key that is a revision which none of its versions exceeds."""

COPIED_AT_ONCE: Final = 1_000
COPIED_MAX: Final = WORK_BYTES_MAX // ELEMENT_WORK_BYTES
"""No larger collection fits into the budget of a command that copies it."""
_NOT_COPIED: Final = "ERR a collection with more than {} {} can't be renamed, moved or copied; move it in batches"
_EDITED: Final = Item(b"")
"""Stands in `written` for a collection, whose changes are in `collections`."""


@final
class Write:
    """A write of one key, which needs no transaction. An `item` of None deletes the key.

    The key must be at `if_version`: 0 means absent, None any version. `edit` has the same effect as `item`, without
    putting the whole value into the log.
    """

    __slots__ = ("edit", "if_version", "item", "key")

    def __init__(self, key: bytes, item: Item | None, if_version: int | None = None, edit: Edit | None = None) -> None:
        self.key = key
        self.item = item
        self.if_version = if_version
        self.edit = edit


@final
class View:
    """The `loaded` keys, and what has been `written` over them. None stands for a deletion.

    `fetch_page` reads the pages of collections. What it raises ends the run, and so does TooLarge from a budget. The
    exception is PagesMissing: the run is void then, but continues so that `missing` gets the pages of all commands.
    """

    __slots__ = (
        "can_rebuild", "collections", "edits", "fetch_page", "inspected", "loaded", "missing", "read_budget",
        "sent_bytes", "write_budget", "written",
    )  # fmt: skip

    def __init__(self, loaded: dict[bytes, Found], fetch_page: FetchPage | None = None) -> None:
        self.loaded = loaded
        self.fetch_page = fetch_page
        self.can_rebuild = False
        """Only workers set this. A transaction that exceeds its budget in the event loop is rerun by one."""
        self.collections: dict[bytes, CollectionEdit] = {}
        self.inspected: list[bytes] = []
        """The keys on which a reply may depend other than through writing operations."""
        self.missing: list[PagesMissing] = []
        self.read_budget: Budget | None = None
        self.write_budget: Budget | None = None
        self.written: dict[bytes, Item | None] = {}
        self.edits: dict[bytes, Edit] = {}
        self.sent_bytes = 0
        """The bytes of values in the reply so far."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value, or None if the key is absent. Raise Refusal if it is a collection, or is NOT_KEPT."""
        if key in self.written:
            item = self.written[key]
            if item is _EDITED and self.has(key):
                raise Refusal(WRONG_TYPE)
            return None if item is None or item is _EDITED else item.value
        found = self.loaded[key]
        if found.kind:
            raise Refusal(WRONG_TYPE)
        if found.value is NOT_KEPT:
            raise reply_too_large()
        return found.value

    def has(self, key: bytes) -> bool:
        return self.kind(key) != ABSENT

    def kind(self, key: bytes) -> int:
        """Return the key's type, or ABSENT."""
        if key in self.written:
            item = self.written[key]
            return self.collections[key].editor.kind if item is _EDITED else ABSENT if item is None else STRING
        found = self.loaded[key]
        return ABSENT if found.value is None else found.kind

    def apply(self, key: bytes, operation: Operation) -> Any:
        """Apply a well-formed operation to the key's collection, and return its reply. Raise Refusal."""
        writes = OPERATIONS[operation[NUMBER]].writes
        if self.read_budget is None or self.write_budget is None:
            self.read_budget, self.write_budget = Budget(), Budget()
        try:
            edit = self.collections.get(key) or self._open(key)
            reply = edit.editor.apply(operation, self.write_budget if writes else self.read_budget)
        except DAMAGED:
            raise BadRequest(IS_DAMAGED) from None
        except PagesMissing as missing:
            self.missing.append(missing.with_traceback(None))
            raise self._abandon(key) from None
        except TooLarge:
            if not self.missing:
                raise
            raise self._abandon(key) from None
        if not writes or type(reply) is str:
            self.inspected.append(key)
            if type(reply) is str:
                raise refusal_for(reply)
        else:
            edit.operations.append(operation)
            edit.replies.append(reply)
            if edit.editor.changed_by:
                self.written[key] = _EDITED
        return reply

    def _abandon(self, key: bytes) -> Refusal:
        """Drop a working copy that an operation has left half changed."""
        del self.collections[key]
        if self.written.get(key) is _EDITED:
            del self.written[key]
        return Refusal("ERR the command must run again")

    def _open(self, key: bytes) -> CollectionEdit:
        kind = self.kind(key)
        if kind == STRING:
            self.inspected.append(key)
            raise Refusal(WRONG_TYPE)
        found = Found(None, 0) if kind == ABSENT else self.loaded[key]
        assert self.fetch_page is not None
        editor = Editor(kind, found.value or b"", partial(self.fetch_page, key, found.version), self.can_rebuild)
        edit = self.collections[key] = CollectionEdit(editor)
        if key in self.written:  # it was deleted
            self.inspected.append(key)
            assert self.write_budget is not None
            editor.apply([op.DELETE], self.write_budget)
            editor.is_replaced = True
            edit.operations.append([op.DELETE])
            edit.replies.append(0)
        return edit

    def expiry(self, key: bytes) -> Expiry:
        """When the current value expires. Passed to `put`, it gives the next value the same expiry."""
        if key in self.written:
            item = self.written[key]
            if item is not _EDITED:
                return NO_EXPIRY if item is None else (item.ttl_ms, item.expires_ms)
            editor = self.collections[key].editor
            if editor.ttl_ms is not None or editor.is_replaced:
                return editor.ttl_ms or 0, 0
        return 0, self.loaded[key].expires_ms

    def left_ms(self, key: bytes) -> int | None:
        """The value's TTL; None if it doesn't expire."""
        ttl_ms, expires_ms = self.expiry(key)
        return self.loaded[key].ttl_ms if expires_ms else ttl_ms or None

    def put(self, key: bytes, value: bytes, expiry: Expiry = NO_EXPIRY) -> None:
        ttl_ms, expires_ms = expiry
        self.written[key] = Item(value, ttl_ms, expires_ms)
        if self.edits:
            self.edits.pop(key, None)
        if self.collections:
            self.collections.pop(key, None)

    def put_for(self, key: bytes, value: bytes, ttl_ms: int) -> None:
        """Write a value that expires after `ttl_ms`. If that isn't positive, delete the key."""
        if ttl_ms > 0:
            self.put(key, value, (ttl_ms, 0))
        else:
            self.delete(key)

    def append(self, key: bytes, suffix: bytes) -> int:
        """Append to the value, or create it, and return its new length. Raise Refusal if it is too long."""
        before = self.get(key)
        value = suffix if before is None else before + suffix
        check_value(value)
        earlier = self.edits.get(key, b"" if before is not None and key not in self.written else None)
        self.put(key, value, self.expiry(key))
        if isinstance(earlier, bytes):
            self.edits[key] = earlier + suffix
        return len(value)

    def expire(self, key: bytes, ttl_ms: int | None) -> None:
        """Set the TTL of a key that exists, as `put_for` does. None removes the expiry."""
        if self.kind(key) != STRING:
            if ttl_ms is None or ttl_ms > 0:
                self.apply(key, [op.EXPIRE, ttl_ms or 0])
            else:
                self.delete(key)
            return
        value = self.get(key) or b""
        is_as_read = key not in self.written or isinstance(self.edits.get(key), int)
        if ttl_ms is None:
            self.put(key, value)
        else:
            self.put_for(key, value, ttl_ms)
        if is_as_read and self.written[key] is not None:
            self.edits[key] = ttl_ms or 0

    def copy(self, source: bytes, target: bytes) -> None:
        """Copy `source`, which must exist, with its TTL. Its expiry time is only valid on its own shard's clock."""
        kind, left_ms = self.kind(source), self.left_ms(source)
        if kind == STRING:
            self.put(target, self.get(source) or b"", (left_ms or 0, 0))
            return
        operations = self._operations_copying(source, kind)
        self.delete(target)
        for operation in operations:
            self.apply(target, operation)
        if left_ms is not None:
            self.expire(target, left_ms)

    def _operations_copying(self, source: bytes, kind: int) -> list[Operation]:
        """Read a whole collection. Its elements aren't part of the reply, so they get SENT_BYTES_MAX of their own."""
        if self.apply(source, [op.LENGTH, kind]) > COPIED_MAX:
            raise Refusal(_NOT_COPIED.format(COPIED_MAX, "elements"))
        budget, chunks = self.read_budget, Chunks(kind)
        assert budget is not None
        operations: list[Operation] = []
        sent_bytes, budget.sent_bytes = budget.sent_bytes, SENT_BYTES_MAX * (budget.scale - 1)
        try:
            while not chunks.is_done:
                operations += operations_adding(kind, chunks.take(self.apply(source, chunks.next_read(COPIED_AT_ONCE))))
        except TooLarge:
            if budget.sent_bytes > SENT_BYTES_MAX * budget.scale:
                raise Refusal(_NOT_COPIED.format(SENT_BYTES_MAX, "bytes")) from None
            raise
        finally:
            budget.sent_bytes = sent_bytes
        return operations

    def delete(self, key: bytes) -> None:
        self.written[key] = None
        self.edits.pop(key, None)
        self.collections.pop(key, None)

    def send(self, key: bytes) -> bytes | None:
        """Return the value like `get`, and count it with `count_sent`."""
        value = self.get(key)
        if value is not None:
            self.count_sent(len(value))
        return value

    def count_sent(self, size_bytes: int) -> None:
        """Count bytes of a value for the reply. Raise Refusal if the reply gets too large."""
        self.sent_bytes += size_bytes
        note_work()
        if self.sent_bytes > REPLY_BYTES_MAX:
            raise reply_too_large()

    def written_bytes(self, key: bytes) -> int:
        item = self.written.get(key)
        if item is _EDITED:
            fields = [field for operation in self.collections[key].operations for field in operation]
            return sum([len(field) + 2 if type(field) is bytes else 2 for field in fields])
        return 0 if item is None else len(item.value)

    @property
    def conditions(self) -> dict[bytes, Found]:
        """The loaded keys whose versions must be unchanged at the commit."""
        if not self.collections:
            return self.loaded
        checked_by_replies = {key for key, item in self.written.items() if item is _EDITED} - set(self.inspected)
        return {key: found for key, found in self.loaded.items() if key not in checked_by_replies}

    @property
    def changes(self) -> dict[bytes, Item | None]:
        """What has to be committed: `written`, without deletions of keys that were absent."""
        loaded = self.loaded
        return {
            key: self.collections[key].to_item() if item is _EDITED else item
            for key, item in self.written.items()
            if item is not None or key not in loaded or loaded[key].value is not None
        }

    def single_write(self) -> Write | None:
        """Return the one write that commits this view; None if it changes nothing, or needs a transaction."""
        if len(self.written) != 1 or len(self.loaded) > 1:
            return None
        for key, item in self.written.items():
            if item is not None and (item is _EDITED or item.digest):
                return None
            if not self.loaded:
                return Write(key, item)
            found = self.loaded.get(key)
            if found is not None and found.value is not None:
                return Write(key, item, found.version, self.edits.get(key))
            if found is not None and item is not None:
                return Write(key, item, 0)
        return None


def reply_too_large() -> Refusal:
    return Refusal(f"ERR the reply would have more than {REPLY_BYTES_MAX} bytes")


def state_of(found: Found) -> State:
    return found.value is not None, found.version % ABSENT_MARK


def has_changed(state: State, found: Found) -> bool:
    """Whether a key may have been written since it had this state. `Reads.traced` makes that exact for absent keys."""
    if found.value is None:
        existed, version = state
        return existed or found.trace % ABSENT_MARK > version
    return state != state_of(found)


def check_key(key: bytes) -> None:
    """Raise Refusal if the key is too long."""
    if len(key) > KEY_BYTES_MAX:
        database, name = split(key)
        room = f"; the prefix of database {database} uses {len(key) - len(name)} of those bytes" if database else ""
        raise Refusal(KEY_TOO_LONG + room)


def check_value(value: bytes) -> None:
    """Raise Refusal if the value is too long."""
    if len(value) > VALUE_BYTES_MAX:
        raise Refusal(TOO_LONG)
