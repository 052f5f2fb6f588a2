"""Runs scripts in an interpreter whose commands give fixed replies."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Any

from raftkv.redis.wire.replies import PONG, SYNTAX, Refusal
from raftkv.redis.worker.lua.interpreter import Interpreter


def empty_redis(words: list[bytes]) -> Any:
    """Answer a few commands as a Redis without keys does."""
    match words:
        case [b"ping"]:
            return PONG
        case [b"echo", text]:
            return text
        case [b"get", _]:
            return None
        case [b"mget", *keys]:
            return [None] * len(keys)
        case [b"ttl", _]:
            return -2
    raise Refusal(SYNTAX)


class Rig:
    def __init__(self, memory_bytes_max: int = 256 << 20) -> None:
        self.logged: list[tuple[int, bytes]] = []
        self.interpreter = Interpreter(memory_bytes_max, lambda level, text: self.logged.append((level, text)))

    def run(
        self, script: str, *args: bytes, call: Callable[[list[bytes]], Any] = empty_redis, resp3: bool = False
    ) -> bytes:
        source = script.encode()
        sha = hashlib.sha1(source).hexdigest().encode()
        return self.interpreter.run(sha, source, [b"k"], list(args), call, resp3, lambda words: True)
