"""A disk in memory that forgets what a real one may forget.

It adds fault injection to the simulator's `MediaDisk`, and runs on any event loop. A process ends in one of two ways:

* `kill()`: the process dies. What it wrote stays, synced or not; its jobs and locks are gone.
* `power_loss()`: of what was not synced, each sector and each change of a name survives or not, by
  the generator. A rename is one change: it happens or it doesn't. A sector that was being written may be destroyed.

After either, everything of the old incarnation (files, jobs, completions) is dead, and the disk can be used by
the next process. Every mutating primitive is a *step*; `lose_power_after(k)` lets k steps happen and then none:
the blocking caller gets `PowerLost`, an asynchronous one never hears again and `lost` is set.

Faults: `fail` (an error number for a kind of step), `capacity_bytes`, `flip`. A failed sync is the real thing: the data
can still be read, but it will not be on the disk, whatever a later sync says.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from raftkv.sim.disk import DiskProfile, Media, MediaDisk, MediaFile, OpenFile
from raftkv.storage.disk import Done, Job


class PowerLost(BaseException):
    """Not an Exception: no handler for failures may go on after it."""


@dataclass
class _Fault:
    operation: str
    path_part: str
    number: int
    skip: int
    times: int


class FakeFile(OpenFile):
    """A file that only the process that opened it can use."""

    def __init__(self, disk: FakeDisk, path: str, file: MediaFile) -> None:
        super().__init__(disk, path, file)
        self._incarnation = disk.incarnation

    def _check(self) -> None:
        if self._disk.incarnation != self._incarnation:
            raise PowerLost


class FakeDisk(MediaDisk):
    def __init__(self, rng: random.Random, *, capacity_bytes: int | None = None) -> None:
        super().__init__(Media(rng, DiskProfile()))
        self.rng = rng
        self.media.capacity_bytes = capacity_bytes
        self.incarnation = 0
        self.steps = 0
        """Mutating primitives so far."""
        self.latency_s: Callable[[Job], float] = lambda job: 0.0
        self.lost = False
        self.on_lost: Callable[[], None] = lambda: None
        self._faults: list[_Fault] = []
        self._steps_left: int | None = None
        self._lanes: tuple[deque[tuple[asyncio.AbstractEventLoop, Job, Done]], ...] = (deque(), deque())

    # -- faults -------------------------------------------------------------------------------

    def fail(self, operation: str, number: int, *, path_part: str = "", skip: int = 0, times: int = 1) -> None:
        """Let the step `operation` on a matching path raise OSError(number), after `skip` good ones."""
        self._faults.append(_Fault(operation, path_part, number, skip, times))

    def heal(self) -> None:
        self._faults.clear()

    def flip(self, path: str, offset: int, bit: int = 0) -> None:
        """Damage a file, durably."""
        self.media.flip(self._file(path), offset, bit)

    def lose_power_after(self, steps: int) -> None:
        self._steps_left = steps

    def kill(self) -> None:
        """The process dies; what it wrote stays in the page cache."""
        self._die()

    def power_loss(self) -> None:
        """The machine dies: see the module."""
        self._interrupt_jobs()
        self._die()
        self.media.forget_unsynced()

    def open_file(self, path: str, *, new: bool) -> FakeFile:
        super().open_file(path, new=new)
        return FakeFile(self, path, self._file(path))

    # -- lanes --------------------------------------------------------------------------------

    def submit(self, lane: int, job: Job, done: Done) -> None:
        if self.lost:
            return  # the machine is off: nobody will hear of it
        jobs = self._lanes[lane]
        jobs.append((asyncio.get_running_loop(), job, done))
        if len(jobs) == 1:
            self._start(lane)

    def _start(self, lane: int) -> None:
        loop, job, _ = self._lanes[lane][0]
        loop.call_later(self.latency_s(job), self._run_first, lane, self.incarnation)

    def _run_first(self, lane: int, incarnation: int) -> None:
        if incarnation != self.incarnation or self.lost:
            return
        _, job, done = self._lanes[lane][0]
        result, failure = None, None
        try:
            result = self.perform(job)
        except OSError as error:
            failure = error
        except PowerLost:
            return
        self._lanes[lane].popleft()
        if self._lanes[lane]:
            self._start(lane)
        done(result, failure)

    def _interrupt_jobs(self) -> None:
        """The first job of each lane may have got anywhere."""
        for jobs in self._lanes:
            if jobs and not self.lost:
                self._steps_left = self.rng.randint(0, 4)
                try:
                    self.perform(jobs[0][1])
                except (OSError, PowerLost):
                    pass
                self.lost = False

    # -- inside -------------------------------------------------------------------------------

    def step(self, operation: str, path: str) -> None:
        """Count a mutating primitive; it fails, or the power does."""
        self.check()
        if self._steps_left is not None:
            if self._steps_left == 0:
                self.lost = True
                self.on_lost()
                raise PowerLost
            self._steps_left -= 1
        self.steps += 1
        for fault in self._faults:
            if fault.operation == operation and fault.path_part in path:
                if fault.skip > 0:
                    fault.skip -= 1
                elif fault.times > 0:
                    fault.times -= 1
                    raise OSError(fault.number, os.strerror(fault.number), path)

    def _die(self) -> None:
        self.incarnation += 1
        self.lost = False
        self._steps_left = None
        self._locks.clear()
        self._faults.clear()
        for jobs in self._lanes:
            jobs.clear()

    def check(self) -> None:
        if self.lost:
            raise PowerLost
