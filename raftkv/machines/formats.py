"""The table of all formats and limits of replicated state, with the value and cluster version of each.

All replicas of a group must agree on these values, whichever release they run. Each row gives the module and name of a
constant, and a test compares the values. To change a value, add a new constant and a row with the new cluster version.
The code then selects the constant by the group's cluster version, so groups below that version keep the old value.
Commands have their own table in `commands.py`.
"""

from __future__ import annotations

from typing import Final, NamedTuple


class Since(NamedTuple):
    """A format or limit: the constant named `constant` has had this value since level `level`."""

    constant: str
    value: int | bytes
    level: int = 0


FORMATS: Final = (
    # files of the data directory, and what is streamed of it
    Since("storage.identity.VERSION_WITHOUT_LEVEL", 1),
    Since("storage.identity.VERSION", 2, 1),
    Since("storage.wal_format.VERSION", 1),
    Since("storage.wal_format.HARD_STATE", 1),
    Since("storage.wal_format.START", 2),
    Since("storage.wal_format.ENTRY", 3),
    Since("storage.checkpoint.MAGIC", b"RKVSNAP\x01"),
    Since("storage.rocks.TABLE_FORMAT_VERSION", 6),
    # kinds of entries
    Since("raft.entry.EntryKind.COMMANDS", 0),
    Since("raft.entry.EntryKind.NOOP", 1),
    Since("raft.entry.EntryKind.MEMBERSHIP", 2),
    Since("raft.entry.EntryKind.TICK", 3),
    Since("raft.entry.EntryKind.LEVEL", 4, 1),
    Since("raft.entry.EntryKind.HALT", 5, 1),
    # keys and rows of the engine
    Since("storage.store.ROW_VERSION", 1),
    Since("storage.store.APPLIED_KEY", b"\x00applied"),
    Since("storage.store.MEMBERSHIP_KEY", b"\x00membership"),
    Since("storage.store.LEVEL_KEY", b"\x00level", 1),
    Since("storage.store.HALT_KEY", b"\x00halt", 1),
    Since("machines.rows.CONFIG_PREFIX", b"gc"),
    Since("machines.rows.HISTORY_KEY", b"gh"),
    Since("machines.rows.CONFIG_NUM_KEY", b"gn"),
    Since("machines.rows.SWEEP_CURSOR_KEY", b"gs"),
    Since("machines.rows.MAP_TIME_KEY", b"gt"),
    Since("machines.rows.FLOOR_KEY", b"gf"),
    Since("machines.rows.CLUSTER_KEY", b"gi"),
    Since("machines.rows.RECORD_PREFIX", b"t"),
    Since("machines.rows.OPEN_PREFIX", b"u"),
    Since("machines.rows.FENCE_PREFIX", b"gr"),
    Since("machines.rows.OUTCOME_CURSOR_KEY", b"go"),
    Since("machines.rows.COORDINATORS_KEY", b"gk"),
    Since("machines.rows.DRAIN_KEY", b"gd"),
    Since("machines.rows.TIME_KEY", b"ge"),
    Since("machines.rows.LISTING_PREFIX", b"gl", 1),
    Since("machines.rows.ADDRESSES_KEY", b"ga", 1),
    Since("machines.rows.LOSS_PREFIX", b"gx", 1),
    Since("machines.rows.LOST_COORDINATORS_KEY", b"gy", 1),
    Since("machines.rows.BEGAN_KEY", b"gb", 1),
    Since("machines.rows.RESTORE_KEY", b"gz", 1),
    Since("machines.rows.SAFE_POINT_KEY", b"gp", 2),
    Since("machines.rows.USER_PREFIX", b"gu", 2),
    Since("machines.rows.AUTH_KEY", b"gv", 2),
    Since("machines.rows.META_PREFIX", b"m"),
    Since("machines.rows.DATA_PREFIX", b"s"),
    Since("machines.rows.KIND_VALUE", b"k"),
    Since("machines.rows.KIND_SESSION", b"c"),
    Since("machines.rows.KIND_LOCK", b"l"),
    Since("machines.rows.KIND_PREPARED", b"p"),
    Since("machines.rows.KIND_OUTCOME", b"o"),
    Since("machines.rows.KIND_FENCE", b"f"),
    Since("machines.rows.KIND_TOUCHED", b"d"),
    Since("machines.rows.KIND_EXPIRY", b"e"),
    Since("machines.rows.KIND_PAGE", b"x", 2),
    Since("machines.rows.KIND_OWNER", b"y", 2),
    Since("machines.rows.KIND_REPLY", b"r", 2),
    Since("machines.rows.KIND_RECEIPT", b"q", 2),
    Since("machines.rows.KIND_MARKS", b"t", 2),
    Since("machines.rows.VALUE_TYPE_SHIFT", 1, 2),
    Since("machines.rows.CONTROLLER_SHARD", 65535),
    Since("machines.rows._META_FORMAT", 0),
    Since("machines.rows._META_CLOCK_FORMAT", 1),
    Since("machines.rows._MOVE_FORMAT", 0),
    Since("machines.rows.VALUE_FLAG_EXPIRES", 1),
    Since("machines.sessions._ROW_FORMAT", 0),
    Since("machines.group.locks._FORMAT", 0),
    Since("machines.group.locks._VOTES_FORMAT", 1, 2),
    Since("machines.coordinator._FORMAT", 0),
)

LIMITS: Final = (
    Since("protocol.limits.KEY_BYTES_MAX", 8192),
    Since("protocol.limits.VALUE_BYTES_MAX", 1048576),
    Since("protocol.limits.NUMBER_MAX", 4611686018427387904),
    Since("protocol.limits.GID_MAX", 2147483647),
    Since("protocol.limits.SHARDS_MAX", 16384),
    Since("protocol.limits.ID_BYTES", 16),
    Since("protocol.limits.ARRAY_LEN_MAX", 65536),
    Since("protocol.limits.TXN_KEYS_MAX", 10000),
    Since("protocol.limits.TXN_BYTES_MAX", 8388608),
    Since("protocol.limits.USERS_MAX", 10000, 2),
    Since("protocol.limits.USER_TABLE_BYTES_MAX", 8388608, 2),
    Since("protocol.limits.USER_NAME_BYTES_MAX", 64, 2),
    Since("protocol.limits.GRANTS_MAX", 64, 2),
    Since("protocol.limits.GRANT_PREFIX_BYTES_MAX", 1024, 2),
    Since("protocol.limits.CREDENTIALS_MAX", 2, 2),
    Since("machines.group.clearing.FEW_KEYS_MAX", 1000, 1),
    Since("machines.group.clearing.FEW_BYTES_MAX", 1048576, 1),
    Since("machines.group.clearing.HELD_BYTES_MAX", 4096, 1),
    Since("machines.group.collection_rows.REAPED_BYTES_MAX", 4194304, 2),
    Since("machines.group.collection_rows.REAPED_PAGES_MAX", 256, 2),
    Since("machines.group.collection_writes.SESSION_BYTES_MAX", 224, 2),
    Since("machines.collections.pages.CHILD_BYTES", 24, 2),
    Since("machines.collections.pages.ELEMENT_WORK_BYTES", 256, 2),
    Since("machines.collections.pages.ENTRY_BYTES", 2, 2),
    Since("machines.collections.pages.PAGE_WORK_BYTES", 4096, 2),
    Since("machines.collections.pages.SENT_BYTES_MAX", 8388608, 2),
    Since("machines.collections.pages.WORK_BYTES_MAX", 33554432, 2),
    Since("machines.collections.tables.SMALL_BYTES_MAX", 4096, 2),
    Since("machines.collections.tables.SMALL_MEMBERS_MAX", 128, 2),
    Since("machines.collections.tree.HEIGHT_MAX", 64, 2),
    Since("machines.collections.tree.PAGE_BYTES_MAX", 1024, 2),
    Since("machines.group.delete_marks.BUCKETS_MAX", 32768, 2),
    Since("machines.group.delete_marks.MARKS_MAX", 12, 2),
    Since("machines.floats._TEXT_BYTES_MAX", 5119, 2),
    Since("machines.group.receipts.RECEIPT_MS", 10000, 2),
    Since("machines.group.receipts.REPLY_MS", 60000, 2),
    Since("machines.rows._FLAGS_MAX", 11, 2),
    Since("machines.controller.GROUPS_MAX", 1024),
    Since("machines.controller.ADDRESSES_MAX", 16),
    Since("machines.controller.COORDINATORS_MAX", 16),
    Since("machines.controller.ADDRESS_CHARACTERS_MAX", 255),
    Since("machines.counters.COUNTER_MIN", -9223372036854775808, 2),
    Since("machines.counters.COUNTER_MAX", 9223372036854775807, 2),
    Since("machines.counters.REPORTED_BYTES_MAX", 65, 2),
    Since("machines.control.directory.LISTINGS_MAX", 4096, 1),
    Since("machines.control.drain_book.DRAIN_MAX_MS", 10000),
    Since("machines.group.expiry.HELD_MS", 1000),
    Since("machines.group.exports.LIST_ROWS_MAX", 1000000),
    Since("machines.group.exports.LIST_BYTES_MAX", 134217728),
    Since("machines.group.exports.LIST_IDLE_MS", 600000),
    Since("machines.group.kv_writes.CAS_CURRENT_BYTES_MAX", 128),
    Since("machines.group.locks.LOCK_MS", 6000),
    Since("machines.group.locks.LOCKS_MAX", 100000, 1),
    Since("machines.revisions.REVISIONS_PER_MS", 1024, 1),
    Since("machines.group.participants.OUTCOME_LIFETIME_MS", 3600000),
    Since("machines.group.participants.CONFLICT_KEYS_MAX", 100),
    Since("machines.restore_commands.FLOOR_MS_MAX", 281474976710656, 1),
    Since("machines.restore_commands.MARK_BYTES_MAX", 16384, 1),
    Since("machines.sessions.SESSION_REPLIES_MAX", 256),
    Since("machines.sessions.SESSION_REPLY_BYTES_MAX", 16384),
    Since("machines.sessions.SESSION_LIFETIME_MS", 3600000),
    Since("machines.sessions.SWEEP_ROWS_MAX", 4096),
    Since("machines.sweeps.SWEEP_ROWS_MAX", 1000),
)
"""Limits of what a command may hold, and of what it leaves behind. Replicas with different values would come to
different states."""

NOT_REPLICATED: Final = frozenset(
    (
        "protocol.limits.SCAN_BYTES_MAX",
        "protocol.limits.SCAN_PAIRS_MAX",
        "protocol.limits.WATCH_HISTORY_BYTES_DEFAULT",
        "protocol.limits.WATCH_REPLY_BYTES_MAX",
        "machines.collections.pages.DECODED_BYTES_MAX",
        "machines.collections.pages.DECODED_MAX",
        "machines.controller.CONFIGS_CACHED_MAX",
        "machines.group.exports.PAGE_BYTES_MAX",
        "machines.group.exports.PAGE_EXAMINED_MAX",
        "machines.group.exports.PAGE_ROWS_MAX",
        "machines.group.history.CHUNKS_MIN",
        "machines.group.history.CHUNK_BYTES_MAX",
        "machines.group.history.CHUNK_RECORDS_MAX",
        "machines.group.history.LARGE_BYTES_MIN",
        "machines.group.history.UNPACKED_CHUNKS_MAX",
        "machines.group.keyspace.EXPIRED_MAX",
        "machines.group.participants.SEARCHED_WRITES_MAX",
        "machines.group.receipts.REPORTED_MAX",
        "machines.group.watch_reads.EXAMINED_MAX",
        "machines.group.watch_reads.LISTED_MAX",
    )
)
"""Limits that machines use for reads and caches only, so each replica may have its own."""
