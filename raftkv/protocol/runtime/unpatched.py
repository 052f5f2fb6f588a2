"""Operating-system threads, locks and `poll`, also in a program that gevent or eventlet has monkey-patched.

Those libraries replace attributes of the imported modules, before or after this one is imported. A second instance of
a built-in module has the originals. They leave `_socket` alone. One-shot commands use this, so it has no slow imports.
"""

from __future__ import annotations

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import ModuleType

__all__ = ["green_library", "select", "thread"]


def _second_instance(name: str) -> ModuleType:
    spec = __import__(name).__spec__
    assert spec is not None and spec.loader is not None
    module = spec.loader.create_module(spec)
    assert module is not None
    spec.loader.exec_module(module)
    return module


if TYPE_CHECKING:
    import _thread as thread
    import select
else:
    thread, select = _second_instance("_thread"), _second_instance("select")


def green_library() -> str | None:
    """Return "gevent" or "eventlet" if that library has patched any module."""
    if getattr(sys.modules.get("gevent.monkey"), "saved", None):
        return "gevent"
    return "eventlet" if getattr(sys.modules.get("eventlet.patcher"), "already_patched", None) else None
