"""The destination side of a shard migration: the commands with which a group imports a shard from the source group.

    Absent ── start ──> Importing ── handoff request ──> Importing, handoff requested ── install ──> Serving
                            └── drop ──> Absent                      └── drop ──> Absent

During the copy nothing is frozen yet, so a configuration that assigns the shard to another group cancels the import.
`RequestHandoff` precedes this group's handoff request, which freezes the shard at the source. From
then on the group must continue the import regardless of later configurations, because the source may have frozen the
shard for it. Only a rejection by the source cancels the import, and is logged as `ImportDrop`: either a later
configuration supersedes the request, or the source has lost the change list on which the copy is based.

Dropping an import because the change list is lost is safe, even if a duplicate of the request is still in flight. A
request identifies its list by attempt and ID, and a lost list never returns: IDs are indices of the source's log, and
the list of a higher attempt is never replaced by that of a lower one. The response comes from the source's log. If an
earlier request had frozen the shard, the response would have been a success. A later request finds no such list and
freezes nothing.

This module must never serve a row before `install`, or forget a release that the source hasn't acknowledged.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, NamedTuple

from raftkv.machines.commands.migration import (
    ImportChunk,
    ImportDrop,
    ImportInstall,
    ImportReleased,
    ImportStart,
    ImportStep,
    RequestHandoff,
    Rows,
)
from raftkv.machines.results import OK, Result
from raftkv.machines.rows import (
    META_END,
    META_PREFIX,
    ImportProgress,
    Incarnation,
    ShardMeta,
    import_key,
    pack_gid,
    pack_import,
    release_key,
    split_release_key,
    unpack_gid,
    unpack_import,
)
from raftkv.machines.shard_states import ShardEvent, ShardState
from raftkv.machines.shardkv.shards import META_KEY_BYTES, Shard, Shards

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine


class Release(NamedTuple):
    """A shard that was imported for configuration `config_num`, and whose copy group `source_gid` must delete."""

    shard: int
    config_num: int
    source_gid: int


class Imports:
    """The destination's state of incoming migrations: imports in progress, and releases that await acknowledgement.

    Every command returns [0, whether it changed anything]. A stale command changes nothing.
    """

    def __init__(self, shards: Shards) -> None:
        self._shards = shards
        self.progress: dict[int, ImportProgress] = {}
        self.releases: dict[tuple[int, int], int] = {}
        """The source's gid by (shard, configuration number), from the install until it acknowledges the release."""
        self.imported_bytes = 0
        """The size of the pages that this process has applied. It is not replicated."""

    def load(self, engine: StorageEngine | None) -> None:
        self.progress.clear()
        self.releases.clear()
        if engine is None:
            return
        for key, row in engine.scan(META_PREFIX, META_END):
            kind = key[META_KEY_BYTES : META_KEY_BYTES + 1]
            if kind == b"i":
                self.progress[int.from_bytes(key[1:META_KEY_BYTES])] = unpack_import(row)
            elif kind == b"r":
                self.releases[split_release_key(key)] = unpack_gid(row)

    def import_of(self, number: int) -> tuple[Incarnation, ImportProgress] | None:
        """Return the incarnation and the progress of the shard's import; None if no import is in progress."""
        progress = self.progress.get(number)
        return None if progress is None else (self._shards.here[number].incarnation, progress)

    def pending_releases(self) -> list[Release]:
        """Return the releases that their sources haven't acknowledged yet, ascending."""
        return [Release(number, config_num, gid) for (number, config_num), gid in sorted(self.releases.items())]

    def on_config(self, view: Overlay) -> None:
        """Cancel the imports of shards that the new configuration assigns to other groups.

        An import continues once its handoff request is logged, because the source may have frozen the shard.
        """
        for number, progress in sorted(self.progress.items()):
            shard = self._shards.here[number]
            if not progress.handoff_requested and not self._shards.is_ours(number, shard.incarnation.config_num):
                self._cancel(view, shard)

    def discard(self, view: Overlay, numbers: Collection[int]) -> None:
        """Forget the imports and releases of these shards, which a configuration discards with their data."""
        for number in [number for number in self.progress if number in numbers]:
            del self.progress[number]
            view.delete(import_key(number))
        for number, config_num in [(shard, num) for shard, num in self.releases if shard in numbers]:
            self._forget_release(view, number, config_num)

    def on_sources_lost(self, view: Overlay, gids: Collection[int]) -> None:
        """Cancel the imports from groups that were declared lost, and the pending releases to them."""
        for number, progress in sorted(self.progress.items()):
            if progress.source_gid in gids:
                self._cancel(view, self._shards.here[number])
        for number, config_num in [release for release, gid in self.releases.items() if gid in gids]:
            self._forget_release(view, number, config_num)

    # ---- commands

    def start(self, view: Overlay, command: ImportStart) -> Result:
        """Start an import, unless the shard is already here or has been reassigned."""
        shards, number, list_id = self._shards, command.shard, command.list_id
        if number in shards.here or not shards.is_ours(number, command.config_num):
            return [OK, False]
        meta = ShardMeta(ShardState.IMPORTING, Incarnation(command.config_num, command.attempt), 0, 0, 0)
        shards.arrive(view, number, ShardEvent.IMPORT_STARTED, meta)
        self._save(view, number, ImportProgress(command.source_gid, list_id, False, 0, 0, list_id, 0, 0, b""))
        return [OK, True]

    def chunk(self, view: Overlay, page: ImportChunk) -> Result:
        """Store a page of copied rows, if it is the next one."""
        shard, number = self._find(page), page.shard
        if shard is None or self.progress[number].chunks != page.chunk:
            return [OK, False]
        progress = self.progress[number]
        size_bytes = _write(view, shard, page.rows)
        self.imported_bytes += size_bytes
        next_since = progress.next_since or page.source_index
        progress = progress._replace(
            chunks=page.chunk + 1,
            size_bytes=progress.size_bytes + size_bytes,
            cursor=page.cursor or b"",
            next_since=next_since,
        )
        if page.cursor is None and not progress.handoff_requested:
            progress = progress._replace(passes=progress.passes + 1, since=next_since, next_since=0)
        self._save(view, number, progress)
        return [OK, True]

    def request_handoff(self, view: Overlay, command: RequestHandoff) -> Result:
        """Start the last pass of the copy. From now on only the source's response can cancel the import.

        The last pass copies all changes since the last complete pass. Pages that were read before this entry must not
        count towards it: this command takes a page number, so they are rejected as stale.
        """
        shard, number = self._find(command), command.shard
        if shard is None or self.progress[number].handoff_requested or self.progress[number].passes == 0:
            return [OK, False]
        progress = self.progress[number]
        self._save(view, number, progress._replace(handoff_requested=True, chunks=progress.chunks + 1, cursor=b""))
        return [OK, True]

    def install(self, view: Overlay, command: ImportInstall) -> Result:
        """Finish the import, and record that the source must be sent a release."""
        shard, number, config_num = self._find(command), command.shard, command.config_num
        if (
            shard is None
            or not self.progress[number].handoff_requested
            or self.progress[number].chunks != command.chunk
        ):
            return [OK, False]
        _write(view, shard, command.rows)
        shard.revision, shard.last_delete_revision = command.revision, command.last_delete_revision
        shard.min_timestamp_ms, shard.clock_ms = command.min_timestamp_ms, command.clock_ms
        self._shards.change(view, shard, ShardEvent.INSTALLED)
        self._shards.history.arrived(number, config_num)
        source_gid = self.progress.pop(number).source_gid
        view.delete(import_key(number))
        self.releases[number, config_num] = source_gid
        view.put(release_key(number, config_num), pack_gid(source_gid))
        return [OK, True]

    def drop(self, view: Overlay, command: ImportDrop) -> Result:
        shard = self._find(command)
        if shard is None:
            return [OK, False]
        self._cancel(view, shard)
        return [OK, True]

    def released(self, view: Overlay, command: ImportReleased) -> Result:
        """Forget the release, so that it isn't sent again."""
        if (command.shard, command.config_num) not in self.releases:
            return [OK, False]
        self._forget_release(view, command.shard, command.config_num)
        self._shards.changes += 1
        return [OK, True]

    # ---- helpers

    def _find(self, step: ImportStep) -> Shard | None:
        """Return the shard if exactly this attempt is importing it, with this change list; otherwise None."""
        progress = self.progress.get(step.shard)
        if progress is None or progress.list_id != step.list_id:
            return None
        shard = self._shards.here[step.shard]
        return shard if shard.incarnation == (step.config_num, step.attempt) else None

    def _save(self, view: Overlay, number: int, progress: ImportProgress) -> None:
        self.progress[number] = progress
        view.put(import_key(number), pack_import(progress))

    def _forget_release(self, view: Overlay, number: int, config_num: int) -> None:
        del self.releases[number, config_num]
        view.delete(release_key(number, config_num))

    def _cancel(self, view: Overlay, shard: Shard) -> None:
        del self.progress[shard.number]
        view.delete(import_key(shard.number))
        self._shards.leave(view, shard, ShardEvent.SUPERSEDED)


def _write(view: Overlay, shard: Shard, rows: Rows) -> int:
    """Store copied rows under the shard's local prefix, and return their size in bytes."""
    size_bytes = 0
    for suffix, row in rows:
        if row is None:
            view.delete(shard.prefix + suffix)
        else:
            view.put(shard.prefix + suffix, row)
        size_bytes += len(suffix) + len(row or b"")
    return size_bytes
