"""Wire encoding of Raft messages: [kind, term, source, …], with a kind for each class in `raft.messages`.

`decode_raft` validates all input: it returns a message that satisfies every assertion the core makes about a single
message, or raises Malformed. The leader encodes each entry once (`Entry.encoded`), and entries are sent in that form.
This module must never depend on who the peers are; the handshake establishes that.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from raftkv.protocol.errors import BadRequest, Malformed, show_value
from raftkv.protocol.frames import KIND, encode_frame
from raftkv.protocol.item_count import check_item_count
from raftkv.protocol.limits import (
    FRAME_BYTES_MAX,
    NUMBER_MAX,
    REPLICA_MAX,
    SNAPSHOT_ID_BYTES_MAX,
    STORE_NUMBER_MAX,
)
from raftkv.raft.cluster_version import ClusterVersion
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
from raftkv.raft.write_barrier import WriteBarrier

REQUEST_VOTE: Final = 20
VOTE_REPLY: Final = 21
APPEND_ENTRIES: Final = 22
APPEND_REPLY: Final = 23
INSTALL_SNAPSHOT: Final = 24
SNAPSHOT_REPLY: Final = 25
TIMEOUT_NOW: Final = 26
READ_INDEX_REQUEST: Final = 27
READ_INDEX_REPLY: Final = 28
DOUBTFUL_VOTE_REPLY: Final = 29
"""It is a separate kind because decoders reject appended fields."""
LOG_END_REQUEST: Final = 30
LOG_END_REPLY: Final = 31

RAFT_KINDS: Final = range(REQUEST_VOTE, LOG_END_REPLY + 1)

_TERM: Final = 1
_SOURCE: Final = 2
"""Field positions in every Raft message."""


def encode_raft(message: Message) -> bytes:
    """Return the message as a frame. An AppendEntries keeps its frame, since the same one goes to several replicas."""
    if type(message) is AppendEntries:
        if message.frame is None:
            message.frame = encode_frame(_append_entries_array(message))
        return message.frame
    return encode_frame(_TO_ARRAY[type(message)](message))


def decode_raft(array: list[Any]) -> Message:
    """Decode a Raft message. Raise Malformed for anything that `encode_raft` doesn't produce."""
    kind = array[KIND] if array else None
    decode = _FROM_ARRAY.get(kind) if type(kind) is int else None
    if decode is None:
        raise Malformed(f"not a Raft message: kind {show_value(kind)}")
    return decode(array)


# Encoding ------------------------------------------------------------------------------------------


def _append_entries_array(m: AppendEntries) -> list[Any]:
    entries = [entry.encoded for entry in m.entries]
    return [APPEND_ENTRIES, m.term, m.source, m.prev_index, m.prev_term, m.commit, m.round, entries]


def _append_reply_array(m: AppendReply) -> list[Any]:
    return [
        APPEND_REPLY, m.term, m.source, m.ok, m.match_index, m.hint_index, m.hint_term,
        m.last_index, m.commit, m.round,
    ]  # fmt: skip


def _install_snapshot_array(m: InstallSnapshot) -> list[Any]:
    return [
        INSTALL_SNAPSHOT, m.term, m.source, m.snapshot_id, m.index, m.index_term,
        m.membership.encode(), m.total_bytes, m.offset, m.chunk, m.crc,
    ]  # fmt: skip


def _snapshot_reply_array(m: SnapshotReply) -> list[Any]:
    return [
        SNAPSHOT_REPLY, m.term, m.source, m.snapshot_id, m.next_offset, m.done, m.failed, m.match_index,
    ]  # fmt: skip


_TO_ARRAY: dict[type, Callable[[Any], list[Any]]] = {
    RequestVote: lambda m: [
        REQUEST_VOTE, m.term, m.source, m.last_index, m.last_term, m.pre, m.transfer,
    ],
    VoteReply: lambda m: [DOUBTFUL_VOTE_REPLY if m.doubtful else VOTE_REPLY, m.term, m.source, m.granted, m.pre],
    AppendReply: _append_reply_array,
    InstallSnapshot: _install_snapshot_array,
    SnapshotReply: _snapshot_reply_array,
    TimeoutNow: lambda m: [TIMEOUT_NOW, m.term, m.source],
    ReadIndexRequest: lambda m: [READ_INDEX_REQUEST, m.term, m.source, m.context],
    ReadIndexReply: lambda m: [READ_INDEX_REPLY, m.term, m.source, m.context, m.index],
    LogEndRequest: lambda m: [LOG_END_REQUEST, m.term, m.source, m.context],
    LogEndReply: lambda m: [LOG_END_REPLY, m.term, m.source, m.context, m.last_index],
}  # fmt: skip


# Decoding ------------------------------------------------------------------------------------------


def _check_header(array: list[Any], length: int) -> None:
    """Check a message's length, term and source. Raise Malformed."""
    if len(array) != length:
        raise Malformed(f"Raft message of kind {array[KIND]} with {len(array)} items instead of {length}")
    _check_numbers(array[KIND], array[_TERM], array[_SOURCE])
    if array[_SOURCE] > STORE_NUMBER_MAX:
        raise Malformed(f"bad member ID {array[_SOURCE]} in a Raft message")


def _check_numbers(kind: int, *values: Any) -> None:
    for value in values:
        if type(value) is not int or not 0 <= value <= NUMBER_MAX:
            raise Malformed(f"Raft message of kind {kind}: bad number {show_value(value)}")


def _check_flags(kind: int, *values: Any) -> None:
    for value in values:
        if type(value) is not bool:
            raise Malformed(f"Raft message of kind {kind}: bad flag {show_value(value)}")


def _check_snapshot_id(value: Any) -> None:
    if type(value) is not bytes or not 0 < len(value) <= SNAPSHOT_ID_BYTES_MAX:
        raise Malformed(f"bad snapshot id {show_value(value)}")


def decode_membership(value: Any) -> Membership:
    """Decode the membership of a Raft group: its voters and other members, and what is known of them.

    Raise Malformed if it has no voter, a number out of range, or a store id or an address of somebody else.
    """
    if type(value) is not bytes:
        raise Malformed(f"bad membership {show_value(value)}")
    try:
        check_item_count(value)
        membership = Membership.decode(value)
    except (ValueError, OverflowError, BadRequest) as error:
        raise Malformed(f"bad membership: {error}") from None
    members = membership.members
    stores = [replica for replica, _ in membership.stores]
    if not membership.voters or not all(0 <= replica <= STORE_NUMBER_MAX for replica in members):
        raise Malformed("bad membership: no voter, or a member ID out of range")
    if len(set(stores)) != len(stores) or not set(stores) <= set(members):
        raise Malformed("bad membership: store ids don't match the members")
    seated = [seat.replica for seat in membership.seats]
    if len(set(seated)) != len(seated) or not set(seated) <= set(members):
        raise Malformed("bad membership: addresses don't match the members")
    if not all(0 <= seat.replica_id <= REPLICA_MAX for seat in membership.seats):
        raise Malformed("bad membership: a replica ID out of range")
    return membership


def _entry(encoded: Any) -> Entry:
    if type(encoded) is not bytes:
        raise Malformed(f"a log entry must be bytes, not {show_value(encoded)}")
    try:
        entry = Entry.decode(encoded)
        if entry.kind == EntryKind.CLUSTER_VERSION:
            check_item_count(entry.data)
            ClusterVersion.decode(entry.data)
        elif entry.kind == EntryKind.WRITE_BARRIER:
            check_item_count(entry.data)
            WriteBarrier.decode(entry.data)
    except (ValueError, BadRequest) as error:
        raise Malformed(str(error)) from None
    if entry.kind == EntryKind.MEMBERSHIP:
        decode_membership(entry.data)  # a bad one must not reach the log
    return entry


def _request_vote(array: list[Any]) -> Message:
    _check_header(array, 7)
    kind, term, source, last_index, last_term, pre, transfer = array
    _check_numbers(kind, last_index, last_term)
    _check_flags(kind, pre, transfer)
    return RequestVote(term, source, last_index, last_term, pre, transfer)


def _vote_reply(array: list[Any]) -> Message:
    _check_header(array, 5)
    kind, term, source, granted, pre = array
    _check_flags(kind, granted, pre)
    return VoteReply(term, source, granted, pre, kind == DOUBTFUL_VOTE_REPLY)


def _append_entries(array: list[Any]) -> Message:
    _check_header(array, 8)
    kind, term, source, prev_index, prev_term, commit, quorum_round, encoded_entries = array
    _check_numbers(kind, prev_index, prev_term, commit, quorum_round)
    if type(encoded_entries) is not list:
        raise Malformed(f"entries must be an array, not {show_value(encoded_entries)}")
    entries = tuple([_entry(encoded) for encoded in encoded_entries])
    index, last_term = prev_index, prev_term
    for entry in entries:
        index += 1
        # A leader's log has no gap, its terms never fall, and none is above the leader's own.
        if entry.index != index or not last_term <= entry.term <= term or entry.timestamp_ms > NUMBER_MAX:
            raise Malformed(f"entry ({entry.index}, term {entry.term}) where {index} was expected")
        last_term = entry.term
    return AppendEntries(term, source, prev_index, prev_term, entries, commit, quorum_round)


def _append_reply(array: list[Any]) -> Message:
    _check_header(array, 10)
    kind, term, source, ok, match_index, hint_index, hint_term, last_index, commit, quorum_round = array
    _check_flags(kind, ok)
    _check_numbers(kind, match_index, hint_index, hint_term, last_index, commit, quorum_round)
    return AppendReply(term, source, ok, match_index, hint_index, hint_term, last_index, commit, quorum_round)


def _install_snapshot(array: list[Any]) -> Message:
    _check_header(array, 11)
    kind, term, source, snapshot_id, index, index_term, encoded_membership, total_bytes, offset, chunk, crc = array
    _check_snapshot_id(snapshot_id)
    _check_numbers(kind, index, index_term)
    membership = decode_membership(encoded_membership)
    _check_numbers(kind, total_bytes, offset)
    if type(chunk) is not bytes or len(chunk) > FRAME_BYTES_MAX or offset + len(chunk) > total_bytes:
        raise Malformed(f"a snapshot chunk outside of its {total_bytes} bytes")
    if type(crc) is not int or not 0 <= crc < 2**32:
        raise Malformed(f"bad checksum {show_value(crc)}")
    return InstallSnapshot(term, source, snapshot_id, index, index_term, membership, total_bytes, offset, chunk, crc)


def _snapshot_reply(array: list[Any]) -> Message:
    _check_header(array, 8)
    kind, term, source, snapshot_id, next_offset, done, failed, match_index = array
    _check_snapshot_id(snapshot_id)
    _check_numbers(kind, next_offset)
    _check_flags(kind, done, failed)
    _check_numbers(kind, match_index)
    return SnapshotReply(term, source, snapshot_id, next_offset, done, failed, match_index)


def _timeout_now(array: list[Any]) -> Message:
    _check_header(array, 3)
    _, term, source = array
    return TimeoutNow(term, source)


def _read_index_request(array: list[Any]) -> Message:
    _check_header(array, 4)
    kind, term, source, context = array
    _check_numbers(kind, context)
    return ReadIndexRequest(term, source, context)


def _read_index_reply(array: list[Any]) -> Message:
    _check_header(array, 5)
    kind, term, source, context, index = array
    _check_numbers(kind, context)
    if type(index) is not int or not -1 <= index <= NUMBER_MAX:
        raise Malformed(f"bad read index {show_value(index)}")
    return ReadIndexReply(term, source, context, index)


def _log_end_request(array: list[Any]) -> Message:
    _check_header(array, 4)
    kind, term, source, context = array
    _check_numbers(kind, context)
    return LogEndRequest(term, source, context)


def _log_end_reply(array: list[Any]) -> Message:
    _check_header(array, 5)
    kind, term, source, context, last_index = array
    _check_numbers(kind, context, last_index)
    return LogEndReply(term, source, context, last_index)


_FROM_ARRAY: dict[int, Callable[[list[Any]], Message]] = {
    REQUEST_VOTE: _request_vote,
    VOTE_REPLY: _vote_reply,
    DOUBTFUL_VOTE_REPLY: _vote_reply,
    APPEND_ENTRIES: _append_entries,
    APPEND_REPLY: _append_reply,
    INSTALL_SNAPSHOT: _install_snapshot,
    SNAPSHOT_REPLY: _snapshot_reply,
    TIMEOUT_NOW: _timeout_now,
    READ_INDEX_REQUEST: _read_index_request,
    READ_INDEX_REPLY: _read_index_reply,
    LOG_END_REQUEST: _log_end_request,
    LOG_END_REPLY: _log_end_reply,
}
