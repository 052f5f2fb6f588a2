"""Operating-system threads, locks and `poll`, also in a program that gevent or eventlet has monkey-patched.

Those libraries replace attributes of the imported modules, before or after this one is imported. A second instance of
a built-in module has the originals. They leave `_socket` alone.
"""

from __future__ import annotations

import importlib
import importlib.util
import socket
from types import ModuleType
from typing import TYPE_CHECKING

__all__ = ["green_library", "select", "thread"]

_LIBRARIES = ("gevent", "eventlet")


def _second_instance(name: str) -> ModuleType:
    spec = importlib.import_module(name).__spec__
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


if TYPE_CHECKING:
    import _thread as thread
    import select
else:
    thread, select = _second_instance("_thread"), _second_instance("select")


def green_library() -> str | None:
    """Return "gevent" or "eventlet" if that library has patched the socket module."""
    if socket.socket.__module__ != "socket":
        for base in getattr(socket.socket, "__mro__", ()):
            if (package := str(base.__module__).partition(".")[0]) in _LIBRARIES:
                return package
    return None
