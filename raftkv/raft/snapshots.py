"""Chunked snapshot transfer: how a leader sends a snapshot and a follower receives it (Raft §7).

A follower gets a snapshot when it needs entries that are no longer in the leader's log. The snapshot is one byte
stream, with a few chunks in flight at a time. Only the follower's `next_offset` records progress: the leader rewinds to
it when chunks are lost, duplicated or reordered, and when the follower starts over.

The follower passes the chunks to the runtime in order, and leaves its log unchanged until the runtime has installed the
whole snapshot. It skips the installation if it already has the snapshot's last entry or has committed that far, so a
snapshot never discards later entries.
"""

from __future__ import annotations

from dataclasses import dataclass
from zlib import crc32

from raftkv.raft.actions import (
    Send,
    SnapshotChunkReceived,
    SnapshotChunkWanted,
    SnapshotComplete,
    SnapshotReleased,
    SnapshotWanted,
)
from raftkv.raft.following import Following
from raftkv.raft.log import Log
from raftkv.raft.membership import Membership
from raftkv.raft.messages import InstallSnapshot, SnapshotReply
from raftkv.raft.progress import Progress
from raftkv.raft.state import FOLLOWER, LEADER, LEARNER, NEVER_MS, RaftState

IDLE_TIMEOUTS_MAX = 10
"""The leader cancels a snapshot after this many maximum election timeouts without contact from the follower."""


@dataclass(slots=True)
class Stream:
    """On the leader: the snapshot that is being sent to follower `to`.

    Until the runtime offers one, `snapshot_id` is None, and `index` is the oldest acceptable snapshot index: the log's
    start at the time of the request.
    """

    to: int
    progress_ms: int
    retry_ms: int = NEVER_MS
    snapshot_id: bytes | None = None
    index: int = 0
    index_term: int = 0
    membership: Membership | None = None
    total_bytes: int = 0
    acked: int = 0
    asked: int = 0
    """All chunks below this offset were requested from the runtime."""
    rewound_at: int = -1
    """The offset of the last rewind. Further replies with the same offset are ignored."""


@dataclass(slots=True)
class Reception:
    """On a follower: the incoming snapshot. The runtime is writing the bytes from `stored` to `received`."""

    head: InstallSnapshot
    received: int = 0
    stored: int = 0
    storing: int = 0
    """The number of chunks that the runtime is storing."""
    stale: int = 0
    """The number of pending writes from before this snapshot restarted. Their results are ignored."""


class Snapshots:
    """A leader's outgoing snapshots, and a follower's incoming one."""

    __slots__ = ("following", "pending_writes", "reception", "state", "streams")

    def __init__(self, state: RaftState, following: Following) -> None:
        self.state = state
        self.following = following
        self.streams: dict[int, Stream] = {}
        self.reception: Reception | None = None
        self.pending_writes: dict[bytes, int] = {}
        """The number of pending chunk writes, by snapshot ID. The runtime completes them in order."""

    # ---- leader

    def leadership_begins(self) -> None:
        """Drop the incoming snapshot: a leader never replaces its log."""
        assert not self.state.installing and not self.streams
        self.reception = None

    def want(self, p: Progress) -> None:
        """Request a snapshot from the runtime for a follower whose next entry is no longer in the log."""
        state = self.state
        p.become_snapshot()
        if p.replica not in self.streams:
            stream = self.streams[p.replica] = Stream(p.replica, state.now_ms)
            self._ask(stream)

    def _ask(self, stream: Stream) -> None:
        stream.index = self.state.log.start_index
        self.state.out.append(SnapshotWanted(stream.to))

    def offered(
        self, to: int, snapshot_id: bytes, index: int, index_term: int, membership: Membership, total_bytes: int
    ) -> None:
        """Start sending the runtime's snapshot to a follower, or release it if it is too old or no longer needed."""
        state = self.state
        stream = self.streams.get(to)
        if stream is None or stream.snapshot_id is not None:
            state.out.append(SnapshotReleased(to, snapshot_id))
            return
        needed_from = state.catch_up.needed_from()
        assert needed_from is not None
        if index < needed_from:  # the entries after it are neither in memory nor on disk
            state.out.append(SnapshotReleased(to, snapshot_id))
            self.unavailable(to)
            return
        stream.snapshot_id = snapshot_id
        stream.index, stream.index_term, stream.membership = index, index_term, membership
        stream.total_bytes = total_bytes
        self._pump(stream)

    def unavailable(self, to: int, snapshot_id: bytes | None = None) -> None:
        stream = self.streams.get(to)
        if stream is None or (snapshot_id is not None and stream.snapshot_id != snapshot_id):
            return
        if stream.snapshot_id is None:
            stream.retry_ms = self.state.now_ms + self.state.config.election_timeout_ms_min
        else:
            self._start_over(stream)

    def _pump(self, stream: Stream) -> None:
        """Request the next chunks from the runtime, as far as the in-flight window allows."""
        state = self.state
        assert stream.snapshot_id is not None
        chunk_bytes = state.config.snapshot_chunk_bytes
        window_end = stream.acked + state.config.snapshot_inflight_chunks * chunk_bytes
        while stream.asked < min(stream.total_bytes, window_end):
            length = min(chunk_bytes, stream.total_bytes - stream.asked)
            state.out.append(SnapshotChunkWanted(stream.to, stream.snapshot_id, stream.asked, length))
            stream.asked += length
        if stream.total_bytes == 0:
            self.chunk(stream.to, stream.snapshot_id, 0, b"")
        stream.retry_ms = state.now_ms + state.config.election_timeout_ms_min

    def chunk(self, to: int, snapshot_id: bytes, offset: int, chunk: bytes) -> None:
        state = self.state
        stream = self.streams.get(to)
        if stream is None or stream.snapshot_id != snapshot_id or state.role != LEADER:
            return
        assert stream.membership is not None
        message = InstallSnapshot(
            state.term,
            state.replica,
            snapshot_id,
            stream.index,
            stream.index_term,
            stream.membership,
            stream.total_bytes,
            offset,
            chunk,
            crc32(chunk),
        )
        state.send(to, message)

    def on_reply(self, message: SnapshotReply) -> None:
        state = self.state
        if state.role != LEADER:
            return
        p = state.progress.get(message.source)
        if p is None:
            return
        p.last_heard_ms = state.now_ms
        stream = self.streams.get(message.source)
        if stream is None or stream.snapshot_id != message.snapshot_id:
            return
        if message.done:
            self.release(stream.to)
            p.acked(message.match_index, state.round)
            p.become_probe(message.match_index + 1)
            p.disk_batch = Log(stream.index, stream.index_term, 0, ())
            state.replication.dirty = True
            if p.match > state.commit_index:
                state.replication.maybe_commit()
        elif message.failed:
            self._start_over(stream)
        else:
            self._resume(stream, message.next_offset)

    def _resume(self, stream: Stream, offset: int) -> None:
        """Continue from the offset that the follower has requested, which may be an earlier one."""
        if offset > stream.total_bytes:
            return
        if offset > stream.acked:
            stream.acked = offset
            stream.asked = max(stream.asked, offset)
            stream.progress_ms = self.state.now_ms
            stream.rewound_at = -1
        elif stream.rewound_at == offset:
            return
        else:
            stream.rewound_at = offset
            stream.acked = stream.asked = offset
        self._pump(stream)

    def _start_over(self, stream: Stream) -> None:
        """Release a snapshot that can't be read or that the follower can't use, and request another after a delay."""
        state = self.state
        assert stream.snapshot_id is not None
        state.out.append(SnapshotReleased(stream.to, stream.snapshot_id))
        retry_ms = state.now_ms + state.config.election_timeout_ms_min
        self.streams[stream.to] = Stream(stream.to, state.now_ms, retry_ms, index=state.log.start_index)

    def retry(self, to: int) -> None:
        """After a reconnection, resend from the follower's last requested offset."""
        stream = self.streams.get(to)
        if stream is not None and stream.snapshot_id is not None:
            self._resend(stream)

    def _resend(self, stream: Stream) -> None:
        assert stream.snapshot_id is not None
        stream.asked = stream.acked
        stream.rewound_at = -1
        if stream.acked == stream.total_bytes:
            # The follower has stored everything. An empty chunk polls for the result of the installation.
            self.chunk(stream.to, stream.snapshot_id, stream.total_bytes, b"")
        self._pump(stream)

    def tick(self) -> None:
        state = self.state
        for stream in list(self.streams.values()):
            if state.now_ms < stream.retry_ms:
                continue
            if stream.snapshot_id is None:
                stream.retry_ms = NEVER_MS
                stream.progress_ms = state.now_ms
                self._ask(stream)
            elif (
                state.now_ms - max(stream.progress_ms, state.progress[stream.to].last_heard_ms)
                >= IDLE_TIMEOUTS_MAX * state.config.election_timeout_ms_max
            ):
                self.release(stream.to)
                p = state.progress[stream.to]
                p.end_catch_up()
                p.become_probe(state.log.last_index + 1)
                p.paused = True
            else:
                self._resend(stream)

    def next_deadline_ms(self) -> int:
        return min(stream.retry_ms for stream in self.streams.values()) if self.streams else NEVER_MS

    def release(self, to: int) -> None:
        """Stop sending a snapshot to follower `to`, if there is one, and let the runtime delete it."""
        stream = self.streams.pop(to, None)
        if stream is not None and stream.snapshot_id is not None:
            self.state.out.append(SnapshotReleased(to, stream.snapshot_id))

    def release_all(self) -> None:
        for to in list(self.streams):
            self.release(to)

    # ---- follower

    def on_chunk(self, message: InstallSnapshot) -> None:
        state = self.state
        self.following.follow(message.source)
        if state.installing:
            return
        if self._is_obsolete(message):
            self.reception = None
            self._reply(message, 0, done=True)
            return
        reception = self.reception
        if reception is None or reception.head.snapshot_id != message.snapshot_id:
            if message.offset != 0:
                self._reply(message, 0)
                return
            reception = Reception(message, stale=self.pending_writes.get(message.snapshot_id, 0))
            self.reception = reception
        elif message.term > reception.head.term:
            reception.head = message
        if (
            message.offset != reception.received
            or message.offset + len(message.chunk) > message.total_bytes
            or crc32(message.chunk) != message.crc
        ):
            # The chunk is out of order or corrupt. If a write is pending, `stored` replies with the offset.
            if not reception.storing:
                self._reply(message, reception.stored)
            return
        if not message.chunk and message.total_bytes > 0:
            self._reply(message, reception.stored)
            return
        reception.received += len(message.chunk)
        reception.storing += 1
        self.pending_writes[message.snapshot_id] = self.pending_writes.get(message.snapshot_id, 0) + 1
        state.out.append(SnapshotChunkReceived(message))

    def _is_obsolete(self, message: InstallSnapshot) -> bool:
        """Whether the snapshot is unnecessary, because this replica has committed all its entries.

        If the log has the snapshot's last entry, first advance the commit index to it: a snapshot is committed state.
        """
        state = self.state
        if message.index <= state.commit_index:
            return True
        if state.log.term_at(message.index) != message.index_term:
            return False
        state.replication.commit_to(message.index)
        return True

    def _reply(self, message: InstallSnapshot, next_offset: int, *, done: bool = False, failed: bool = False) -> None:
        """Send the leader the next offset to send from, or the final result (`done` or `failed`).

        With `done` the reply acknowledges the log up to the commit index, so it waits until that entry is durable.
        """
        state = self.state
        if state.leader is None:
            return
        match = state.commit_index if done else 0
        after = state.after()
        if match > state.log.stable_index:
            queued = state.log.queued_index == state.log.last_index
            after = max(after, state.next_seq - 1 if queued else state.next_seq)
        reply = SnapshotReply(state.term, state.replica, message.snapshot_id, next_offset, done, failed, match)
        state.out.append(Send(state.leader, reply, after))

    def stored(self, snapshot_id: bytes, next_offset: int) -> None:
        """Record that the runtime has stored all bytes below `next_offset`, and ask the leader for more."""
        reception = self._write_completed(snapshot_id)
        if reception is None or self.state.installing:
            return
        reception.stored = next_offset
        reception.storing -= 1
        if not reception.storing:
            reception.received = next_offset
        if self._is_obsolete(reception.head):
            self.reception = None
            self._reply(reception.head, next_offset, done=True)
        elif next_offset < reception.head.total_bytes:
            self._reply(reception.head, next_offset)

    def _write_completed(self, snapshot_id: bytes) -> Reception | None:
        """Record that a chunk write has completed. Return the incoming snapshot, if the write belongs to it.

        A late chunk of an earlier snapshot may have displaced this one, which then restarted. Writes from before the
        restart don't count, because their data is gone.
        """
        left = self.pending_writes.pop(snapshot_id, 1) - 1
        if left:
            self.pending_writes[snapshot_id] = left
        reception = self.reception
        if reception is None or reception.head.snapshot_id != snapshot_id:
            return None
        if reception.stale:
            reception.stale -= 1
            return None
        return reception

    def drop_if_obsolete(self) -> None:
        """Drop a fully stored snapshot if the log has received all its entries meanwhile.

        They may arrive in the same event-loop iteration as the last chunk, or during a campaign. Installing the
        snapshot would discard later entries, which may have been acknowledged.
        """
        reception = self.reception
        if reception is None or self.state.installing or reception.stored < reception.head.total_bytes:
            return
        if self._is_obsolete(reception.head):
            self.reception = None
            self._reply(reception.head, reception.stored, done=True)

    def flush(self) -> None:
        """Emit SnapshotComplete if the snapshot is fully stored.

        This runs last in `take_actions`, after the Persist of all earlier entries.
        """
        reception = self.reception
        state = self.state
        if reception is None or state.installing or reception.storing:
            return
        if state.role not in (FOLLOWER, LEARNER):
            return  # a candidate may still win, and a leader never replaces its log
        head = reception.head
        if reception.stored == head.total_bytes:
            state.installing = True
            state.out.append(SnapshotComplete(head.snapshot_id, head.index, head.index_term, head.membership))

    def installed(self, snapshot_id: bytes, timestamp_ms: int) -> None:
        """Restart the log after the installed snapshot's last entry, and reply to the leader.

        The runtime has restarted the WAL in the same way.
        """
        state = self.state
        reception = self.reception
        assert state.installing and reception is not None and reception.head.snapshot_id == snapshot_id
        head = reception.head
        assert head.index > state.commit_index, (head.index, state.commit_index)
        state.installing = False
        self.reception = None
        state.log.reset(head.index, head.index_term, max(timestamp_ms, state.log.last_timestamp_ms))
        state.commit_index = state.applied_index = state.emitted_index = head.index
        state.changes.reset(head.index, head.membership)
        state.reads.applied()
        state.election.restart_timer()  # the runtime may have read no heartbeats during the installation
        self._reply(head, head.total_bytes, done=True)

    def failed(self, snapshot_id: bytes) -> None:
        """Drop a snapshot that the runtime can't store or install, and tell the leader. Log and state are unchanged."""
        state = self.state
        reception = self.reception if state.installing else self._write_completed(snapshot_id)
        if reception is None or reception.head.snapshot_id != snapshot_id:
            return
        state.installing = False
        self.reception = None
        state.election.restart_timer()
        self._reply(reception.head, 0, failed=True)
