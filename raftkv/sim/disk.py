"""The simulated disk: one persistent `Media` per machine, and a new `SimDisk` each time its process starts.

A file has two copies: the page cache, which a running process reads, and the media. A write changes the page cache, and
a sync copies it to the media. Likewise, a journal holds directory operations (create, rename, remove), each atomic,
until `sync_directory` makes them durable.

The page cache survives a process kill. On power loss, each unsynced sector and each journaled directory operation
survives or is lost at random. A torn write may destroy a sector, including data synced to it earlier. A job in progress
may have stopped at any of its steps.

Jobs passed to `submit` take virtual time, as set by `DiskProfile`. Faults make them slow down, stall or fail. After a
failed sync, as on real systems, the data is still readable but never reaches the media, even if a later sync succeeds.

The disk must never lose synced data, unless a later write touched the same sector or a fault explicitly requested it.
"""

from __future__ import annotations

import copy
import errno
import os
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NoReturn

from raftkv.sim.loop import ProcessEnded
from raftkv.storage.disk import BULK_LANE, WAL_LANE, Disk, DiskFile, Done, Job, parent_of
from raftkv.storage.errors import DirectoryInUse

if TYPE_CHECKING:
    from raftkv.sim.loop import SimLoop

SECTORS_BYTES = (512, 4096)
"""Sizes of a sector, which a disk writes as a whole. Each loss of power chooses one of them."""
DESTROYED = 0.5
"""The probability that a sector is destroyed if it was being written and didn't get its new content."""
STARTING_TURNS = 3
"""If a daemon's loop has made fewer turns than this, the daemon is still opening its store."""
LANES = (WAL_LANE, BULK_LANE)


@dataclass
class DiskProfile:
    """How long the disk's jobs, such as a write with its sync, take without faults, in seconds.

    Each takes `sync_s` and a random time with the mean `jitter_s`, which is exponentially distributed.
    """

    sync_s: float = 0.0008
    jitter_s: float = 0.0006
    spike: float = 0.002
    """Probability that a job takes `spike_s` more."""
    spike_s: float = 0.05
    bytes_per_s: float = 200e6
    blocking_s: float = 0.0002
    """How long one blocking call of the process takes, as at start-up."""


@dataclass(eq=False)
class MediaFile:
    content: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    unsynced: list[tuple[int, bytes]] = field(default_factory=list)

    def overwrite(self, data: bytes) -> None:
        """Fault: replace the contents, in the page cache and on the media."""
        self.content, self.durable, self.unsynced = bytearray(data), bytearray(data), []


@dataclass(eq=False)
class Directory:
    entries: dict[str, MediaFile | Directory] = field(default_factory=dict)
    durable: dict[str, MediaFile | Directory] = field(default_factory=dict)


_Node = MediaFile | Directory
_Change = list[tuple[Directory, str, _Node | None]]
"""A change of names, such as a rename. Each part is (directory, name, what it names now, or None if removed). All
parts become durable at once, or none."""


@dataclass
class Flip:
    """A bit that was flipped on the media, so that it can be set right again."""

    file: MediaFile
    offset: int
    mask: int


class Media:
    """What is on a machine's disk, and what is wrong with the disk."""

    def __init__(self, rng: random.Random, profile: DiskProfile) -> None:
        self.rng = rng
        self.profile = profile
        self.root = Directory()
        self.journal: list[_Change] = []
        self._sector_bytes = SECTORS_BYTES[0]
        self.slow_s = 0.0
        """Fault: every job takes longer, by between once and twice this time."""
        self.stalled = False
        """Fault: no job ends as long as this is set."""
        self.failing: int | None = None
        """Fault: the next sync fails with this error number."""
        self.capacity_bytes: int | None = None
        """Fault: the disk is full when its files have so many bytes."""
        self.is_read_only = False
        self.garbles = False
        """Fault: a power failure leaves random bytes in the writes that are in flight."""
        self.on_event: Callable[[str], None] = lambda event: None
        """Called with the name of each rare event, so that the run's `Probes` can count it."""

    # ---- faults

    def forget_unsynced(self) -> None:
        """Lose what isn't durable, or parts of it, as when the power is lost."""
        rng = self.rng
        keep = rng.choice((0.0, 0.5, 1.0))
        for change in self.journal:
            if rng.random() < keep:
                _make_durable(change)
        self.journal.clear()
        self._sector_bytes = rng.choice(SECTORS_BYTES)
        self._settle(self.root, rng.choice((0.0, 0.5, 0.9, 1.0)), {})

    def heal(self) -> None:
        self.slow_s = 0.0
        self.stalled = False
        self.failing = None
        self.capacity_bytes = None

    def copy(self) -> Directory:
        """Return a copy of what is durable now. `replace` can put it in later."""
        whole = copy.deepcopy(self.root)
        self._settle(whole, None, {})
        return whole

    def after_power_loss(self, rng: random.Random) -> Media:
        """Return another disk with what a power failure would leave of this one now."""
        image = Media(rng, self.profile)
        image.root, image.journal = copy.deepcopy((self.root, self.journal))
        image.forget_unsynced()
        return image

    def replace(self, root: Directory | None) -> Directory:
        """Put another disk into the machine, or an empty one for None. Return the former one, with its page cache."""
        before, self.root = self.root, root if root is not None else Directory()
        self.journal.clear()
        return before

    def files(self) -> list[tuple[str, MediaFile]]:
        """Return (path, file) of all files, in the order of their paths."""
        found: list[tuple[str, MediaFile]] = []

        def walk(directory: Directory, prefix: str) -> None:
            for name in sorted(directory.entries):
                node = directory.entries[name]
                if isinstance(node, Directory):
                    walk(node, f"{prefix}{name}/")
                else:
                    found.append((prefix + name, node))

        walk(self.root, "")
        return found

    def delete(self, path: str) -> None:
        """Fault: remove a file durably."""
        *folders, name = path.split("/")
        directory = self.root
        for folder in folders:
            child = directory.entries[folder]
            assert isinstance(child, Directory)
            directory = child
        del directory.entries[name]
        directory.durable.pop(name, None)

    def flip(self, file: MediaFile, offset: int, bit: int) -> Flip:
        """Flip a bit of a file, in the page cache and on the media. `undo` sets it right again."""
        flip = Flip(file, offset, 1 << bit)
        self.undo(flip)
        return flip

    @staticmethod
    def undo(flip: Flip) -> None:
        for content in (flip.file.content, flip.file.durable):
            if flip.offset < len(content):
                content[flip.offset] ^= flip.mask

    def used_bytes(self) -> int:
        seen = {id(file): len(file.content) for _, file in self.files()}
        return sum(seen.values())

    # ---- inside

    def _settle(self, directory: Directory, keep: float | None, settled: dict[int, MediaFile]) -> None:
        directory.entries = dict(directory.durable)
        for _, node in sorted(directory.entries.items()):
            if isinstance(node, Directory):
                self._settle(node, keep, settled)
            elif id(node) not in settled:
                settled[id(node)] = node
                for offset, data in node.unsynced:
                    if self.garbles:
                        intact_bytes = self.rng.randrange(min(len(data), self.rng.choice((64, 1 << 16))))
                        _write(node.durable, offset, data[:intact_bytes] + self.rng.randbytes(len(data) - intact_bytes))
                    elif keep is not None and tear(node.durable, offset, data, keep, self._sector_bytes, self.rng):
                        self.on_event("write torn by a crash")
                if node.unsynced or node.content != node.durable:
                    node.unsynced.clear()
                    node.content = bytearray(node.durable)


def tear(durable: bytearray, offset: int, data: bytes, keep: float, sector_bytes: int, rng: random.Random) -> bool:
    """Write data as if the power were lost meanwhile: each sector reaches the media with the probability `keep`.

    The other sectors stay as they were, or are destroyed. Return whether the write was torn: some sectors reached the
    media and some didn't.
    """
    at = kept = lost = 0
    while at < len(data):
        start = offset + at
        size = min(sector_bytes - start % sector_bytes, len(data) - at)
        if rng.random() < keep:
            _write(durable, start, data[at : at + size])
            kept += 1
        else:
            lost += 1
            if rng.random() < DESTROYED:
                sector = start - start % sector_bytes
                end = min(sector + sector_bytes, max(len(durable), start + size))
                _write(durable, sector, bytes(end - sector))
        at += size
    return bool(kept and lost)


class OpenFile(DiskFile):
    """An open file of a `MediaDisk`."""

    def __init__(self, disk: MediaDisk, path: str, file: MediaFile) -> None:
        self.path = path
        self._disk = disk
        self._file = file

    def _check(self) -> None:
        self._disk.check()

    def read(self, offset: int, length: int) -> bytes:
        self._check()
        return bytes(self._file.content[offset : offset + length])

    def write(self, offset: int, data: bytes) -> None:
        self._check()
        self._disk.step("write", self.path)
        file = self._file
        growth = offset + len(data) - len(file.content)
        full = False
        if growth > 0:
            room_bytes = self._disk.room_bytes()
            full = growth > room_bytes
            if full:
                data = data[: max(0, len(data) - (growth - room_bytes))]
        if data:
            _write(file.content, offset, data)
            file.unsynced.append((offset, bytes(data)))
        if full:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), self.path)

    def sync(self) -> None:
        self._check()
        file = self._file
        try:
            self._disk.step("sync", self.path)
        except OSError:
            file.unsynced.clear()  # the pages are marked clean, and are not on the disk
            raise
        for offset, data in file.unsynced:
            _write(file.durable, offset, data)
        file.unsynced.clear()

    def drop_cache(self) -> None:
        self._check()
        file = self._file
        file.content = bytearray(file.durable)
        for offset, data in file.unsynced:
            _write(file.content, offset, data)

    def close(self) -> None:
        """Do nothing: no file is kept open."""


class MediaDisk(Disk):
    """The primitives of `Disk` on a `Media`. Subclasses schedule the jobs, and inject faults in `check` and `step`."""

    def __init__(self, media: Media) -> None:
        self.media = media
        self._locks: set[str] = set()

    def check(self) -> None:
        """Raise if the process can't use the disk any more."""
        raise NotImplementedError

    def step(self, operation: str, path: str) -> None:
        """Called just before each change. Raise to make it fail, or to cut the power at this point."""
        raise NotImplementedError

    def _block(self) -> None:
        """Called in each operation that would block the process."""
        self.check()

    def room_bytes(self) -> int:
        capacity_bytes = self.media.capacity_bytes
        return 1 << 60 if capacity_bytes is None else max(0, capacity_bytes - self.media.used_bytes())

    # ---- primitives

    def read(self, path: str) -> bytes:
        self._block()
        return bytes(self._file(path).content)

    def exists(self, path: str) -> bool:
        self.check()
        return self._find(path) is not None

    def is_directory(self, path: str) -> bool:
        self.check()
        return isinstance(self._find(path), Directory)

    def list(self, path: str) -> list[str]:
        self.check()
        return sorted(self._directory(path).entries)

    def size(self, path: str) -> int:
        self.check()
        return len(self._file(path).content)

    def make_one_directory(self, path: str) -> None:
        self.step("make_directory", path)
        self._change([self._entry(path, Directory())])

    def sync_directory(self, path: str) -> None:
        self.step("sync_directory", path)
        self._block()
        touched = {id(self._directory(path))}
        durable: list[_Change] = []
        waiting: list[_Change] = []
        for change in reversed(self.media.journal):
            if any(id(directory) in touched for directory, _, _ in change):
                touched.update(id(directory) for directory, _, _ in change)
                durable.append(change)
            else:
                waiting.append(change)
        for change in reversed(durable):
            _make_durable(change)
        self.media.journal[:] = waiting[::-1]

    def remove(self, path: str) -> None:
        self._file(path)
        self.step("remove", path)
        self._change([self._entry(path, None)])

    def remove_directory(self, path: str) -> None:
        if self._directory(path).entries:
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)
        self.step("remove", path)
        self._change([self._entry(path, None)])

    def move(self, source: str, target: str) -> None:
        node = self._find(source)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), source)
        self.step("move", target)
        self._change([self._entry(source, None), self._entry(target, node)])

    def link(self, source: str, target: str) -> None:
        node = self._file(source)
        self.step("link", target)
        self._change([self._entry(target, node)])

    def open_file(self, path: str, *, new: bool) -> OpenFile:
        self.check()
        if new:
            self.step("create", path)
            self._change([self._entry(path, MediaFile())])
        return OpenFile(self, path, self._file(path))

    def lock(self, path: str) -> None:
        self.check()
        if path in self._locks:
            raise DirectoryInUse(parent_of(path))
        self._locks.add(path)

    def unlock(self, path: str) -> None:
        self._locks.discard(path)

    def free_bytes(self, path: str) -> int:
        return self.room_bytes()

    def entropy(self, count: int) -> bytes:
        return self.media.rng.randbytes(count)

    def close(self) -> None:
        """Do nothing: jobs run in the event loop, so there is no thread to join."""

    # ---- inside

    def _find(self, path: str) -> MediaFile | Directory | None:
        node: MediaFile | Directory | None = self.media.root
        for name in path.split("/"):
            if name in ("", "."):
                continue
            if not isinstance(node, Directory):
                return None
            node = node.entries.get(name)
        return node

    def _file(self, path: str) -> MediaFile:
        node = self._find(path)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        if isinstance(node, Directory):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        return node

    def _directory(self, path: str) -> Directory:
        node = self._find(path)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        if not isinstance(node, Directory):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        return node

    def _entry(self, path: str, node: _Node | None) -> tuple[Directory, str, _Node | None]:
        return self._directory(parent_of(path)), path.rsplit("/", 1)[-1], node

    def _change(self, change: _Change) -> None:
        for directory, name, node in change:
            if node is None:
                directory.entries.pop(name, None)
            else:
                directory.entries[name] = node
        self.media.journal.append(change)


class SimDisk(MediaDisk):
    """A machine's disk for one process, from its start to its end. After that nothing can be changed through it."""

    def __init__(self, media: Media, loop: SimLoop, on_power_loss: Callable[[], None]) -> None:
        super().__init__(media)
        self.loop = loop
        self.alive = True
        self.power_lasts_steps: int | None = None
        """Fault: the machine loses its power after so many more changes of the disk."""
        self._on_power_loss = on_power_loss
        self._lanes: tuple[deque[tuple[Job, Done]], ...] = (deque(), deque())

    # ---- life

    def die(self, *, power_loss: bool) -> None:
        """Stop working, because the process ends. Jobs in progress may be done in part.

        With `power_loss`, the media also loses what isn't durable.
        """
        if not self.alive:
            return
        self.power_lasts_steps = None
        for lane in LANES:
            if self._lanes[lane]:
                if lane == WAL_LANE:
                    self.media.on_event("crash with a write in flight")
                self._interrupt(self._lanes[lane][0][0])
            self._lanes[lane].clear()
        self.alive = False
        if power_loss:
            self.media.forget_unsynced()

    def _interrupt(self, job: Job) -> None:
        """Do only the first steps of a job, a random number of them, because its process ended meanwhile."""
        self.power_lasts_steps = 1 if self.media.garbles else self.media.rng.randint(0, 4)
        failing, self.media.failing = self.media.failing, None
        try:
            self.perform(job)
        except (OSError, _Interrupted):
            pass
        self.media.failing = failing
        self.power_lasts_steps = None

    def check(self) -> None:
        if not self.alive:
            raise ProcessEnded

    def step(self, operation: str, path: str) -> None:
        self.check()
        if self.power_lasts_steps is not None:
            if self.power_lasts_steps == 0:
                self._lose_power()
            self.power_lasts_steps -= 1
        if self.media.is_read_only:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), path)
        number = self.media.failing
        if number is not None and operation == "sync":
            self.media.failing = None
            raise OSError(number, os.strerror(number), path)

    def _lose_power(self) -> NoReturn:
        if not self.loop.alive:
            raise _Interrupted
        starting = self.loop.turns < STARTING_TURNS
        self.media.on_event("power lost while starting" if starting else "power lost while writing")
        self._on_power_loss()
        raise ProcessEnded

    def _block(self) -> None:
        self.check()
        self.loop.spend(self.media.profile.blocking_s)

    # ---- lanes

    def submit(self, lane: int, job: Job, done: Done) -> None:
        if not self.alive:
            return
        jobs = self._lanes[lane]
        jobs.append((job, done))
        if len(jobs) == 1:
            self._start(lane)

    def _start(self, lane: int) -> None:
        job, _ = self._lanes[lane][0]
        self.loop.scheduler.after(self._duration_s(job), self._finish_first, lane)

    def _duration_s(self, job: Job) -> float:
        media = self.media
        profile = media.profile
        rng = media.rng
        duration_s = profile.sync_s + rng.expovariate(1 / profile.jitter_s)
        if job.operation == "write_all_and_sync":
            duration_s += sum(len(data) for _, data in job.arguments[1]) / profile.bytes_per_s
        if profile.spike and rng.random() < profile.spike:
            duration_s += profile.spike_s
        if media.slow_s:
            duration_s += media.slow_s * (1 + rng.random())
        return duration_s

    def _finish_first(self, lane: int) -> None:
        if not self.alive:
            return
        if self.media.stalled:
            self.loop.scheduler.after(0.01, self._finish_first, lane)
            return
        job, done = self._lanes[lane][0]
        result, failure = None, None
        try:
            result = self.perform(job)
        except OSError as error:
            failure = error
        except ProcessEnded:
            return
        self.loop.scheduler.note(job.operation.encode())
        self._lanes[lane].popleft()
        if self._lanes[lane]:
            self._start(lane)
        self.loop.post(done, result, failure)


class _Interrupted(BaseException):
    """Ends a job halfway, because its process has ended."""


def _make_durable(change: _Change) -> None:
    for directory, name, node in change:
        if node is None:
            directory.durable.pop(name, None)
        else:
            directory.durable[name] = node


def _write(content: bytearray, offset: int, data: bytes) -> None:
    if offset > len(content):
        content.extend(bytes(offset - len(content)))
    content[offset : offset + len(data)] = data
