"""The event loop of one incarnation of a simulated process.

It implements asyncio's event loop interface. Time comes from the scheduler through the process's own clock, sockets
come from the simulated network, and every iteration costs virtual CPU time. An iteration runs the callbacks that were
ready at its start, all at the same virtual time. The next iteration can't begin until that CPU time has elapsed. A slow
process therefore does everything late, and even a busy loop advances time.

After `die`, no callback, timer or socket of the loop runs again, even if it is still referenced. The loop's tasks stay
referenced until the run ends, because an abandoned task would run its `finally` blocks when garbage-collected.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from math import floor
from typing import TYPE_CHECKING, Any

from raftkv.sim.scheduler import Scheduler

if TYPE_CHECKING:
    from raftkv.sim.network import Interface, Listener


log = logging.getLogger(__name__)

CALLBACK_COST_S = 4e-6
"""CPU time of one callback. Real ones take 2 … 50 µs."""
CLOCK_COST_S = 2e-7
"""CPU time of a look at the clock. Without it, code that works until a certain time would never end."""
CLOCK_RESOLUTION_S = 1e-6
UNIX_EPOCH_S = 1_800_000_000.0
"""The true Unix time at which a run begins."""

_set_running_loop = asyncio._set_running_loop
_NEVER = float("inf")


class ProcessEnded(SystemExit):
    """Raised in the code of a simulated process to end it. Like SystemExit it passes through tasks and loops."""


class SimHandle(asyncio.TimerHandle):
    """A callback that is to be called, in the next turn or at a certain time."""

    __slots__ = ()

    def __init__(  # the base class's __init__ does more than is needed
        self,
        when: float,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        context: contextvars.Context | None,
    ) -> None:
        self._when = when
        self._callback: Any = callback
        self._args: Any = args
        self._context = context if context is not None else contextvars.copy_context()
        self._cancelled = False

    def cancel(self) -> None:
        self._cancelled = True
        self._callback = self._args = None

    def __repr__(self) -> str:
        return f"<SimHandle {self._callback!r}{' cancelled' if self._cancelled else ''}>"


class Clock:
    """The monotonic clock of a machine: it may run fast or slow, and jump forward, but never back.

    It outlives the machine's processes. Only a power loss starts it anew.
    """

    __slots__ = ("_base_local", "_base_true", "rate", "wall_error_s")

    def __init__(self, offset_s: float) -> None:
        self.rate = 1.0
        self.wall_error_s = 0.0
        """How far the machine's wall clock is ahead. Unlike the monotonic clock, that may also be set back."""
        self._base_true = 0.0
        self._base_local = offset_s

    def local(self, true: float) -> float:
        return self._base_local + (true - self._base_true) * self.rate

    def true(self, local: float) -> float:
        """Return the true time at which this clock shows `local`, if nothing changes its rate."""
        return self._base_true + (local - self._base_local) / self.rate

    def set_rate(self, now: float, rate: float) -> None:
        self._base_local, self._base_true, self.rate = self.local(now), now, rate

    def restart(self, now: float, local_s: float) -> None:
        """Begin anew at `local_s`, after the machine has lost its power."""
        self._base_local, self._base_true = local_s, now

    def jump(self, now: float, forward_s: float) -> None:
        assert forward_s >= 0
        self._base_local, self._base_true = self.local(now) + forward_s, now


class SimLoop(asyncio.AbstractEventLoop):
    """The event loop of one process. `after_turn` is called after every turn, so that invariants can be checked."""

    def __init__(
        self,
        name: str,
        scheduler: Scheduler,
        clock: Clock,
        interface: Interface,
        on_exception: Callable[[str, BaseException | None], None],
    ) -> None:
        self.name = name
        self.scheduler = scheduler
        self.clock = clock
        self.interface = interface
        self.slowness = 1.0
        """How many times slower than usual the CPU is."""
        self.clock_step_s = 0.0
        """The clock and the timers are rounded to this unit, as uvloop rounds them to milliseconds; 0 doesn't round.

        So a timer may come a little early.
        """
        self.after_turn: Callable[[], None] | None = None
        self.turns = 0
        self.alive = True
        self.paused = False
        self.tasks: list[asyncio.Task[Any]] = []
        self._on_exception = on_exception
        self._ready: deque[SimHandle] = deque()
        self._timers: list[tuple[float, int, SimHandle]] = []
        self._timer_sequence = 0
        self._spent_s = 0.0
        self._free_at = 0.0
        self.cpu_clock: Callable[[], float] | None = None
        """For benchmarks: each iteration takes the time that it took by this clock. That is not deterministic."""
        self.busy_s = 0.0
        """The time of all iterations by `cpu_clock`."""
        self._wake_at = _NEVER
        self._wakeups: set[float] = set()
        """The times for which the scheduler has an event of this loop. Most iterations end with the same next timer."""
        self._running = False

    # ---- life

    def die(self) -> None:
        """End the process now, even if one of its callbacks is just running."""
        self.alive = False
        self._wake_at = _NEVER
        self._ready.clear()
        self._timers.clear()

    def pause(self) -> None:
        """Stop the process as SIGSTOP does: it does nothing, but the kernel goes on receiving for it."""
        self.paused = True

    def resume(self) -> None:
        self.paused = False
        self.rewake()

    def rewake(self) -> None:
        """Find out anew when the loop has to run next. Call this after its clock was changed or a pause has ended."""
        self._wake_at = _NEVER
        self._schedule_next()

    def spend(self, cpu_s: float) -> None:
        """Add to the CPU time that the present turn takes."""
        self._spent_s += cpu_s

    def block(self, cpu_s: float) -> None:
        """Like `spend`, but what the process sends afterwards also leaves later."""
        self._spent_s += cpu_s
        self.scheduler.blocked_s += cpu_s * self.slowness

    def dispose(self) -> None:
        """Close all unfinished tasks in order, and without asyncio's complaints. Call this when the run is over."""
        assert not self.alive
        for task in self.tasks:
            if not task.done():
                task._log_destroy_pending = False  # type: ignore[attr-defined]
                try:
                    if coroutine := task.get_coro():
                        coroutine.close()
                except (RuntimeError, SystemExit, Exception):
                    continue  # it awaits in a `finally`: there is nobody left to run that
            elif not task.cancelled():
                task.exception()
        self.tasks.clear()

    # ---- turns

    def post(self, callback: Callable[..., object], *args: Any) -> None:
        """Call `callback(*args)` in the process's next turn. The network and the disk use this."""
        if self.alive:
            self._ready.append(SimHandle(0.0, callback, args, None))
            if not self._running:
                self._wake_by(self._free_at)

    def _wake_by(self, time: float) -> None:
        if time < self._wake_at and not self.paused:
            scheduler = self.scheduler
            self._wake_at = time = time if time > scheduler.now else scheduler.now
            if time not in self._wakeups:
                self._wakeups.add(time)
                scheduler.at(time, self._turn)

    def _schedule_next(self) -> None:
        if self._ready:
            self._wake_by(self._free_at)
            return
        timers = self._timers
        while timers and timers[0][2]._cancelled:
            heappop(timers)
        if timers:
            time = self.clock.true(timers[0][0])
            self._wake_by(time if time > self._free_at else self._free_at)

    def _turn(self) -> None:
        now = self.scheduler.now
        self._wakeups.remove(now)
        if now != self._wake_at:
            return
        self._wake_at = _NEVER
        if self.paused:
            return
        ready = self._ready
        timers = self._timers
        self.turns += 1
        self._spent_s = 0.0
        began_s = 0.0 if self.cpu_clock is None else self.cpu_clock()
        if timers:
            until = self.clock.local(now) + CLOCK_RESOLUTION_S
            while timers and timers[0][0] <= until:
                handle = heappop(timers)[2]
                if not handle._cancelled:
                    ready.append(handle)
        self._running = True
        _set_running_loop(self)
        try:
            for _ in range(len(ready)):
                handle = ready.popleft()
                if handle._cancelled:
                    continue
                self._spent_s += CALLBACK_COST_S
                try:
                    handle._context.run(handle._callback, *handle._args)
                except ProcessEnded:
                    pass
                except Exception as error:
                    self.call_exception_handler(
                        {"message": f"exception in {handle!r}", "exception": error, "handle": handle}
                    )
                if not self.alive:
                    return
        except ProcessEnded:  # by the exception handler
            return
        finally:
            _set_running_loop(None)
            self._running = False
            self.scheduler.blocked_s = 0.0
        if self.cpu_clock is not None:
            self._spent_s = max(self._spent_s, self.cpu_clock() - began_s)
            self.busy_s += self._spent_s
        self._free_at = now + self._spent_s * self.slowness
        if self.after_turn is not None:
            self.after_turn()
        self._schedule_next()

    def unix_time(self) -> float:
        """Replaces `time.time`; see `protocol/runtime/wall_clock.py`."""
        return UNIX_EPOCH_S + self.scheduler.now + self.clock.wall_error_s

    # ---- what asyncio asks of a loop

    def time(self) -> float:
        now = self.scheduler.now
        if self._running:
            self._spent_s += CLOCK_COST_S
            now += self._spent_s * self.slowness
        local = self.clock.local(now)
        return floor(local / self.clock_step_s) * self.clock_step_s if self.clock_step_s else local

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> SimHandle:
        handle = SimHandle(0.0, callback, args, context)
        if self.alive:
            self._ready.append(handle)
            if not self._running:
                self._wake_by(self._free_at)
        return handle

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> SimHandle:
        return self.call_soon(callback, *args, context=context)

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> SimHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> SimHandle:
        if self.clock_step_s:
            now = self.time()
            when = now + round((when - now) / self.clock_step_s) * self.clock_step_s
        handle = SimHandle(when, callback, args, context)
        if self.alive:
            self._timer_sequence = sequence = self._timer_sequence + 1
            heappush(self._timers, (when, sequence, handle))
            if not self._running:
                self._schedule_next()
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        """The accepted coroutine types and options depend on the Python version; `asyncio.Task` checks them."""
        task = asyncio.Task(coro, loop=self, **options)
        if self.alive:
            self.tasks.append(task)
            if len(self.tasks) > 1000:
                self.tasks = [task for task in self.tasks if not task.done()]
        return task

    async def create_server(  # type: ignore[override]
        self, factory: Callable[[], asyncio.BaseProtocol], host: str = "", port: int = 0, **options: Any
    ) -> Listener:
        assert options.get("ssl") is None, "no TLS in the simulator"
        listener: Listener = options.get("sock") or self.interface.listen(None, host, port)
        if options.get("start_serving", True):
            listener.factory = factory
        return listener

    def look_up(self, host: str) -> list[str]:
        """`protocol/transport/lookup.py` calls this. The simulated network knows hosts by name."""
        return [self.interface.network.look_up(self.interface.host, host)]

    async def create_connection(  # type: ignore[override]
        self, factory: Callable[[], Any], host: str, port: int, **options: Any
    ) -> tuple[asyncio.Transport, Any]:
        assert options.get("ssl") is None, "no TLS in the simulator"
        return await self.interface.connect(factory, host, port)

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return self._running

    def is_closed(self) -> bool:
        return not self.alive

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self.alive:
            self._on_exception(str(context.get("message")), context.get("exception"))
