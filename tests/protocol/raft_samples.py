"""A sample of each Raft message, with its encoding."""

from __future__ import annotations

from raftkv.raft.entry import Entry, EntryKind
from raftkv.raft.membership import Membership
from raftkv.raft.messages import (
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    LogEndReply,
    LogEndRequest,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
    RequestVote,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)

MEMBERSHIP = Membership((0, 1, 2), (3,), ((0, b"a" * 16),))
ENTRIES = (
    Entry.make(4, 9, EntryKind.NOOP, 1000, b""),
    Entry.make(5, 10, EntryKind.COMMANDS, 1001, b"\x91\x01"),
)

GOLDEN: list[tuple[Message, str]] = [
    (RequestVote(5, 1, 10, 4, True, False), "00000008 97 14 05 01 0a 04 c3 c2"),
    (VoteReply(5, 2, True, False), "00000006 95 15 05 02 c3 c2"),
    (VoteReply(5, 2, True, False, doubtful=True), "00000006 95 1d 05 02 c3 c2"),
    (AppendEntries(5, 1, 8, 4, (), 7, 33), "00000009 98 16 05 01 08 04 07 21 90"),
    (
        AppendEntries(5, 1, 8, 4, ENTRIES, 7, 33),
        "00000041 98 16 05 01 08 04 07 21 92"
        "c419 0000000000000004 0000000000000009 01 00000000000003e8"
        "c41b 0000000000000005 000000000000000a 00 00000000000003e9 9101",
    ),
    (AppendReply(5, 2, True, 10, 0, 0, 10, 7, 33), "0000000b 9a 17 05 02 c3 0a 00 00 0a 07 21"),
    (
        InstallSnapshot(5, 1, b"id", 100, 4, MEMBERSHIP, 1000, 10, b"chunk", 0xDEADBEEF),
        "00000038 9b 18 05 01 c4026964 64 04 c41c 93930001029103919200c41061616161616161616161616161616161"
        "cd03e8 0a c4056368756e6b cedeadbeef",
    ),
    (SnapshotReply(5, 2, b"id", 15, False, True, 0), "0000000c 98 19 05 02 c4026964 0f c2 c3 00"),
    (TimeoutNow(5, 1), "00000004 93 1a 05 01"),
    (ReadIndexRequest(5, 2, 77), "00000005 94 1b 05 02 4d"),
    (ReadIndexReply(5, 1, 77, -1), "00000006 95 1c 05 01 4d ff"),
    (LogEndRequest(5, 2, 77), "00000005 94 1e 05 02 4d"),
    (LogEndReply(5, 1, 77, 10), "00000006 95 1f 05 01 4d 0a"),
]
