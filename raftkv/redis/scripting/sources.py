"""A daemon's script cache, keyed by hash. As in Redis, it is in memory only.

Scripts added by SCRIPT LOAD are never evicted, because an EVALSHA inside a MULTI can't be retried. Scripts added by
EVAL are evicted in least recently used order.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from contextlib import suppress

from raftkv.redis.wire.replies import Refusal

SOURCE_BYTES_MAX = 1024 * 1024
LOADED_BYTES_MAX = 64 * 1024 * 1024
SEEN_BYTES_MAX = 8 * 1024 * 1024
"""How much memory the scripts that came by EVAL may take."""
COST_BYTES = 256
"""How much memory a script takes besides its text."""


def sha_of(source: bytes) -> bytes:
    """Return the hash by which clients name a script. Raise Refusal if the script is too long."""
    if len(source) > SOURCE_BYTES_MAX:
        raise Refusal(f"ERR the script is longer than {SOURCE_BYTES_MAX} bytes")
    return hashlib.sha1(source, usedforsecurity=False).hexdigest().encode()


class Sources:
    """The texts of scripts."""

    def __init__(self) -> None:
        self.clear()

    def __len__(self) -> int:
        return len(self._loaded.keys() | self._seen.keys())

    def clear(self) -> None:
        self._loaded: dict[bytes, bytes] = {}
        self._seen: OrderedDict[bytes, bytes] = OrderedDict()
        self._loaded_bytes = self._seen_bytes = 0

    def get(self, sha: bytes) -> bytes | None:
        if sha in self._seen:
            self._seen.move_to_end(sha)
            return self._seen[sha]
        return self._loaded.get(sha)

    def load(self, source: bytes) -> None:
        """Keep a script until SCRIPT FLUSH. Raise Refusal if there is no room for it."""
        sha = sha_of(source)
        if sha not in self._loaded:
            if self._loaded_bytes + len(source) + COST_BYTES > LOADED_BYTES_MAX:
                raise Refusal(f"ERR the loaded scripts would exceed {LOADED_BYTES_MAX} bytes; use SCRIPT FLUSH")
            self._loaded[sha] = source
            self._loaded_bytes += len(source) + COST_BYTES

    def keep(self, sha: bytes) -> bool:
        """Whether a script is known and stays so. A client that is told so doesn't load it before its MULTI."""
        if sha in self._seen and sha not in self._loaded:
            with suppress(Refusal):
                self.load(self._seen[sha])
        return sha in self._loaded

    def note(self, sha: bytes, source: bytes) -> None:
        """Keep a script for as long as there is room."""
        if self.get(sha) is None:
            self._seen[sha] = source
            self._seen_bytes += len(source) + COST_BYTES
            while self._seen_bytes > SEEN_BYTES_MAX:
                self._seen_bytes -= len(self._seen.popitem(last=False)[1]) + COST_BYTES
