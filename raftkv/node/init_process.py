"""What the first process of a container owes the others.

The kernel gives it every orphan, such as the script worker of a daemon that was killed, and drops the signals for which
it has no handler. So it stays behind as a minimal init, and the node runs as its child.
"""

from __future__ import annotations

import os
import signal
import sys

_FORWARDED = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT}


def fork_if_first() -> None:
    """Return in the process that runs the node. Call this before any thread starts."""
    if sys.platform == "linux" and os.getpid() == 1:
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {*_FORWARDED, signal.SIGCHLD})
        node = os.fork()
        if not node:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            return
        while True:
            received = signal.sigwaitinfo({*_FORWARDED, signal.SIGCHLD})
            if received.si_signo == signal.SIGCHLD:
                _reap(node)
            elif received.si_code <= 0:  # Ctrl-C comes from the kernel, which has sent it to the node as well
                os.kill(node, received.si_signo)


def _reap(node: int) -> None:
    """Exit when the node has, with its status, as a shell reports it."""
    while (ended := os.waitpid(-1, os.WNOHANG))[0]:
        pid, status = ended
        if pid == node:
            code = os.waitstatus_to_exitcode(status)
            os._exit(code if code >= 0 else 128 - code)
