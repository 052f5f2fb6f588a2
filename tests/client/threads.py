"""Runs a call in a thread of its own."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future


def start(action: Callable[[], object]) -> Future[object]:
    """Run it in a thread of its own."""
    ended: Future[object] = Future()

    def work() -> None:
        try:
            ended.set_result(action())
        except BaseException as error:
            ended.set_exception(error)

    threading.Thread(target=work).start()
    return ended


def is_idle(kv):
    return not kv._runner._serving.locked()
