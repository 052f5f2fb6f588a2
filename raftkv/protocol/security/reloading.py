"""`Reloader`: follows the files of a TLS context or of the cluster key while a process runs (decision 54).

A file may be read while it is being written, and may even be valid then: a CA bundle that ends between two certificates
looks as if a CA was removed. So an addition takes effect at once, but a removal only after REMOVAL_S. Files that can't
be used change nothing.

Clients in several threads may share a reloader. It takes no lock, because the program may fork at any time: `current`
is immutable, and two threads that load the same files get the same result.
"""

from __future__ import annotations

import logging
import math
import os
import stat
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, Generic, NamedTuple, Protocol, Self, TypeVar

from raftkv.protocol.errors import BadRequest

CHECK_S = 1.0
SETTLE_S = 1.0
"""Files that have changed more recently may still be being copied, so they are read again, and cause no warning yet."""
REMOVAL_S = 30.0
"""A CA or key stays trusted for this long after it has disappeared from its file."""
RETRY_S = 10.0
"""How often unusable files are read again. A certificate may not be valid yet, or descriptors may have run out."""


class Loaded(Protocol):
    """What was built from the files."""

    @property
    def trusted(self) -> Collection[bytes]:
        """The CAs or keys, including those that are `retained`."""

    @property
    def retained(self) -> Collection[bytes]:
        """The CAs or keys that are still trusted although the files no longer have them."""

    def reload(self, *, retains: bool) -> Self:
        """Read the files again. Return this object if nothing has changed. Raise ValueError or BadRequest."""


L = TypeVar("L", bound=Loaded)


class _Stamp(NamedTuple):
    """Changes when a file is written or replaced, or when a symbolic link on its path is."""

    device: int
    inode: int
    size: int
    changed_s: float


class Reloader(Generic[L]):
    """`paths` are absolute. `name` names the files in the log, and `item` is what they trust, such as "a CA"."""

    def __init__(self, current: L, paths: Sequence[str], name: str, item: str) -> None:
        self.current = current
        self.removals = 0
        """How often trust was reduced. A connection that is older than the latest removal must be closed."""
        self.log: Callable[[int, str], None] | None = None
        self._paths = paths
        self._name = name
        self._item = item
        self._owners = {os.stat(path).st_uid for path in paths if os.path.exists(path)}  # noqa: PTH110, PTH116
        self._stamps: list[_Stamp] = []
        self._changed_s = self._checked_s = self._due_s = time.monotonic()
        self._removal_s = math.inf
        self._problem = ""

    def refresh(self) -> L:
        """Return `current`, after reloading the files if that is due. They are checked at most once per CHECK_S."""
        now_s = time.monotonic()
        if now_s >= self._checked_s + CHECK_S:
            self._checked_s = now_s
            try:
                self._check(now_s)
            except (ValueError, BadRequest) as error:
                self._due_s = now_s + RETRY_S
                if str(error) != self._problem:
                    self._problem = str(error)
                    kept = f", including {self._item} that was removed" if self.current.retained else ""
                    text = f"can't reload {self._name}; keeping the previous content{kept}: {error}"
                    self._say(logging.WARNING, text)
        return self.current

    def _check(self, now_s: float) -> None:
        stamps = self._stat()
        if stamps != self._stamps:
            # A client checks only while it has connections, so the change may be long past.
            age_s = max(time.time() - max(each.changed_s for each in stamps), 0.0)
            self._stamps, self._changed_s = stamps, now_s - age_s
        elif now_s < self._due_s:
            return
        if now_s >= self._changed_s + SETTLE_S:
            self._load(now_s)
        else:
            with suppress(ValueError, BadRequest):
                self._load(now_s)
            self._due_s = self._changed_s + SETTLE_S

    def _load(self, now_s: float) -> None:
        before = self.current
        loaded = before.reload(retains=True)
        # Files that are rewritten every few seconds must not postpone a removal forever.
        removal_s = self._removal_s if set(loaded.retained).issubset(before.retained) else self._changed_s + REMOVAL_S
        if loaded.retained and now_s >= removal_s:
            loaded = loaded.reload(retains=False)
        if self._stat() != self._stamps:  # it may be a mixture of two versions
            return
        self._due_s = self._removal_s = removal_s if loaded.retained else math.inf
        problem, self._problem = self._problem, ""
        if loaded is not before or problem:
            self.current = loaded
            self._announce(loaded, has_removed=not set(before.trusted).issubset(loaded.trusted))

    def _stat(self) -> list[_Stamp]:
        """Raise ValueError for a file that must not be opened."""
        stamps = []
        for path in self._paths:
            try:
                found = os.stat(path)  # noqa: PTH116
            except OSError as error:
                raise ValueError(f"{path}: {error.strerror}") from None
            if not stat.S_ISREG(found.st_mode):
                raise ValueError(f"{path}: not a regular file")
            if found.st_uid not in (0, os.geteuid(), *self._owners):  # anyone can recreate a deleted file in /tmp
                raise ValueError(f"{path}: it now belongs to user {found.st_uid}; restore its owner, or restart")
            stamps.append(_Stamp(found.st_dev, found.st_ino, found.st_size, found.st_ctime))
        return stamps

    def _announce(self, loaded: L, *, has_removed: bool) -> None:
        text = f"reloaded {self._name}"
        if has_removed:
            self._on_removal()
            self._say(logging.INFO, f"{text}; {self._item} was removed, so existing connections are closed")
        elif loaded.retained:
            delay = f"it stays trusted for up to {REMOVAL_S:g} s, in case the file is incomplete"
            self._say(logging.WARNING, f"{text}; {self._item} is no longer listed; {delay}")
        else:
            self._say(logging.INFO, text)

    def _on_removal(self) -> None:
        self.removals += 1

    def _say(self, level: int, text: str) -> None:
        if self.log is not None:
            self.log(level, text)


def reloaders_of(*holders: object) -> list[Reloader[Any]]:
    """Return the reloaders of those TLS contexts and credentials that have one."""
    return [found for each in holders if (found := getattr(each, "reloader", None)) is not None]
