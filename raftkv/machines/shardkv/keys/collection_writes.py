"""Executes writes to collections: `Operate`, and the operations that a transaction commits.

A transaction's operations are run twice. The vote runs them on a working copy and compares the digest of their replies
with the one that the client sent: the client ran them on the pages that it had read. So a transaction conflicts only
with writes that change its replies. The commit runs them again. The key is locked in between, so nothing differs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgpack

from raftkv.machines.collections.editor import digest_of
from raftkv.machines.collections.operations import ACKNOWLEDGE, NUMBER, REQUEUE, Operation, decode_operations
from raftkv.machines.collections.pages import ELEMENT_WORK_BYTES, Budget
from raftkv.machines.commands.keys import Operate
from raftkv.machines.records import Item, item_from_wire
from raftkv.machines.results import BUSY, CODE, OK, RETURNED, Result
from raftkv.machines.rows import pack_u64
from raftkv.protocol import errors
from raftkv.protocol.parts import Write

if TYPE_CHECKING:
    from raftkv.machines.shardkv.keys.collection_rows import CollectionRows, Draft
    from raftkv.machines.shardkv.keys.keyspace import Keyspace
    from raftkv.machines.shardkv.keys.receipts import Receipts
    from raftkv.machines.shardkv.shards import Shard
    from raftkv.storage.engine import Overlay

SESSION_BYTES_MAX: Final = 224
"""Larger replies are kept in a row of their own, because a session's row is rewritten by each of its writes."""
_ERROR: Final = 2
"""The position, in the result that a session records, of the error that refused the operations; 0 if they ran."""


class CollectionWrites:
    def __init__(self, keyspace: Keyspace, collections: CollectionRows, receipts: Receipts) -> None:
        self._keyspace = keyspace
        self._collections = collections
        self._receipts = receipts

    # ---- `Operate`

    def operate(self, view: Overlay, shard: Shard, command: Operate) -> Result:
        """Apply all operations at one revision, or none. Return [0, packed replies, 0] for the session to record.

        Large replies are recorded as nil; see `with_replies`. Receipts are settled last, and their replies come last.
        """
        if self._collections.is_entry_full:
            return [BUSY, "the log entry has too much work on collections"]
        key = command.key
        budget = Budget()
        try:
            decoded = self._decode(command.operations)
            settled = [each for each in decoded if each[NUMBER] == ACKNOWLEDGE or each[NUMBER] == REQUEUE]
            if settled:
                decoded = [each for each in decoded if each[NUMBER] != ACKNOWLEDGE and each[NUMBER] != REQUEUE]
                self._collections.entry_work_bytes += ELEMENT_WORK_BYTES * len(settled)
            draft = self._collections.draft(view, shard, key, self._keyspace.live(view, shard, key), decoded, budget)
        except errors.RaftKVError as error:
            return [OK, None, error.to_result()]  # recorded, so that a delayed duplicate can't succeed later
        if draft.editor.changed_by:
            self._keyspace.next_revision(shard)
            self._save(view, shard, draft)
        for number, receipt in settled:
            draft.replies.append(int(self._receipts.settle(view, shard, key, receipt, number == REQUEUE)))
        replies: bytes = msgpack.packb(draft.replies)
        if len(replies) <= SESSION_BYTES_MAX:
            return [OK, replies, 0]
        self._receipts.store_reply(view, shard, _request_id(command), replies)
        return [OK, None, 0]

    def with_replies(self, view: Overlay, shard: Shard, command: Operate, result: Result) -> Result:
        """Convert what the session has recorded into the client's result: [0, packed replies], or an error."""
        if result[CODE] != OK or len(result) != 3:
            return result
        if type(result[_ERROR]) is list:
            return list(result[_ERROR])
        replies = result[RETURNED] or self._receipts.reply(view, shard, _request_id(command))
        if replies is None:
            return errors.OutcomeUnknown("this write (it was applied, but its reply is no longer kept)").to_result()
        return [OK, replies]

    # ---- transactions

    def is_as_expected(self, view: Overlay, shard: Shard, key: bytes, item: Item, budget: Budget) -> bool:
        """Whether a transaction's operations on a key, which no other one has locked, give the expected replies."""
        if not self._collections.has_room_for(budget):
            return False
        self._keyspace.purge_now(view, shard, key)  # the commit can't tell whether the key had expired at the vote
        try:
            return digest_of(self._draft(view, shard, key, item, budget).replies) == item.digest
        except errors.RaftKVError:
            return False

    def commit(self, view: Overlay, shard: Shard, writes: list[Write]) -> int:
        """Apply a transaction's writes of all kinds at one revision, and return it; the current one without changes."""
        items: list[tuple[bytes, Item | None]] = []
        drafts: list[Draft] = []
        for key, wire in writes:
            item = item_from_wire(wire)
            if item is None or not item.digest:
                items.append((key, item))
                continue
            draft = self._draft(view, shard, key, item, Budget())
            if draft.editor.changed_by:
                drafts.append(draft)
        before = shard.revision
        if self._keyspace.commit(view, shard, items) == before and drafts:
            self._keyspace.next_revision(shard)
        for draft in drafts:
            self._save(view, shard, draft)
        return shard.revision

    def _draft(self, view: Overlay, shard: Shard, key: bytes, item: Item, budget: Budget) -> Draft:
        found = self._keyspace.unpurged(view, shard, key)
        return self._collections.draft(view, shard, key, found, self._decode(item.value), budget)

    def _decode(self, encoded: bytes) -> list[Operation]:
        try:
            return decode_operations(encoded)
        except errors.RaftKVError:
            self._collections.entry_work_bytes += ELEMENT_WORK_BYTES * len(encoded)  # at most that was validated
            raise

    def _save(self, view: Overlay, shard: Shard, draft: Draft) -> None:
        self._collections.save(view, shard, draft)
        self._receipts.issue(view, shard, draft)


def _request_id(command: Operate) -> bytes:
    return command.client_id + pack_u64(command.seq)
