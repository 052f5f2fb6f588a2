"""`NativeThread`: a daemon thread whose exit from the operating system can be awaited.

uWSGI forks without notifying Python, so the child inherits the GIL's condition variables as they are. If another thread
was using one, the child deadlocks. A thread still uses them after its last bytecode, so no lock that it releases can
show that a fork is safe. The SDK therefore waits until Linux no longer lists the thread.
"""

from __future__ import annotations

import posix
from time import monotonic

from raftkv.protocol.runtime.unpatched import thread

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

JOIN_S_MAX = 1.0
"""The garbage collector may run one of the program's finalizers in the thread, and that may block."""
POLL_S = 20e-6


class NativeThread:
    """Starts at once. Raises RuntimeError if there are too many threads, or the interpreter is exiting."""

    def __init__(self, function: Callable[[], object]) -> None:
        self._native_id: int | None = None
        thread.start_new_thread(self._run, (function,))

    def _run(self, function: Callable[[], object]) -> None:
        self._native_id = thread.get_native_id()
        function()

    def join(self, unless: Callable[[], bool] = lambda: False) -> bool:
        """Wait until a thread that has finished its work exits, for at most JOIN_S_MAX.

        Return False if the wait ended early, because `unless` returned True.
        """
        deadline_s, pause_s = monotonic() + JOIN_S_MAX, POLL_S
        timer = thread.allocate_lock()  # time.sleep may be patched
        timer.acquire()
        while self._exists() and monotonic() < deadline_s:
            if unless():
                return False
            timer.acquire(timeout=pause_s)
            pause_s += POLL_S
        return True

    def _exists(self) -> bool:
        return self._native_id is None or posix.access(f"/proc/self/task/{self._native_id}", posix.F_OK)
