"""Compiles and runs scripts in one sandboxed Lua runtime.

This module doesn't limit a script's run time, so it must run in a process that can be killed. Only strings and numbers
pass between a script and Python: no Python object, not even an exception, may ever reach a script.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

from lupa import lua51  # type: ignore[import-untyped]

from raftkv.redis.execution.view import REPLY_BYTES_MAX
from raftkv.redis.wire.replies import Refusal, encode, error_line
from raftkv.redis.worker.lua import bytecode, services, shebang

CACHED_SCRIPTS_MAX: Final = 1000
CACHE_SHARE: Final = 1 / 32
"""The share of the memory limit that the bytecode of cached scripts may take."""
SPARE_BYTES: Final = 64 << 10
"""The memory that must stay free for lupa's own needs when a value is handed to Lua."""


class OutOfMemory(Exception):
    """A script has hit the memory limit. The interpreter must not be used again."""


class _Script(NamedTuple):
    function: Any
    flags: frozenset[bytes]
    size_bytes: int


class Interpreter:
    """Runs one script at a time. `log(level, text)` serves `redis.log`."""

    def __init__(self, memory_bytes_max: int, log: Callable[[int, bytes], None]) -> None:
        self._memory_bytes_max = memory_bytes_max
        self._scripts: OrderedDict[bytes, _Script] = OrderedDict()
        self._cached_bytes = 0
        self._call: Callable[[list[bytes]], Any] | None = None
        self._is_allowed: Callable[[list[bytes]], bool] | None = None
        self._failure: BaseException | None = None
        self._words: list[bytes] = []
        self._reply: list[bytes] = []
        self._lua = lua51.LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            attribute_filter=_refuse_attribute,
            max_memory=memory_bytes_max,
        )
        offered: dict[bytes, Callable[..., Any]] = {
            **services.BY_NAME,
            b"words": self._take_words,
            b"command": self._command,
            b"is_allowed": self._check_command,
            b"emit": self._reply.append,
            b"log": log,
        }
        host = self._lua.table_from({name: self._guarded(service) for name, service in offered.items()})
        sources = {path.stem.encode(): path.read_bytes() for path in Path(__file__).parent.glob("*.lua")}
        self._compile, self._load, self._run = self._lua.execute(
            sources.pop(b"main"), self._lua.table_from(sources), host, memory_bytes_max, REPLY_BYTES_MAX, name="=raftkv"
        )

    def compile(self, sha: bytes, source: bytes) -> frozenset[bytes]:
        """Compile the script unless it is cached, and return the flags of its `#!lua` line.

        Raise Refusal if it is no valid script, or OutOfMemory.
        """
        return self._script(sha, source).flags

    def run(
        self,
        sha: bytes,
        source: bytes,
        keys: list[bytes],
        args: list[bytes],
        call: Callable[[list[bytes]], Any],
        resp3: bool,
        is_allowed: Callable[[list[bytes]], bool],
    ) -> bytes:
        """Run the script and return its encoded reply, which is an error reply if it fails or doesn't compile.

        `call(words)` executes a command: it returns the reply or raises Refusal. Any other exception from `call` or
        `log` ends the script and is raised here, and so is OutOfMemory. The script can catch neither.
        `is_allowed(words)` answers `redis.acl_check_cmd`.
        """
        try:
            script = self._script(sha, source)
        except Refusal as refusal:
            return encode(refusal, resp3)
        self._call, self._is_allowed = call, is_allowed
        try:
            if self._enter(self._run, encode([keys, args], False), script.function, sha, resp3):
                return b"".join(self._reply)
            return error_line(f"ERR the script's reply is larger than {REPLY_BYTES_MAX} bytes")
        finally:
            self._call = self._is_allowed = None
            self._reply.clear()

    def _script(self, sha: bytes, source: bytes) -> _Script:
        if script := self._scripts.get(sha):
            self._scripts.move_to_end(sha)
            return script
        flags, body = shebang.split(source)
        code, problem = self._enter(self._compile, body)
        if code is None:
            raise Refusal(f"ERR Error compiling script (new function): {problem.decode('utf-8', 'surrogateescape')}")
        script = _Script(self._enter(self._load, bytecode.without_outer_tail_calls(code)), flags, len(code))
        self._cached_bytes += script.size_bytes
        while self._scripts and (
            len(self._scripts) >= CACHED_SCRIPTS_MAX or self._cached_bytes > self._memory_bytes_max * CACHE_SHARE
        ):
            self._cached_bytes -= self._scripts.popitem(last=False)[1].size_bytes
        self._scripts[sha] = script
        return script

    def _enter(self, function: Any, data: bytes, *more: Any) -> Any:
        """Call a function of main.lua. If the run has become void, raise the reason."""
        self._check_room(len(data))
        try:
            return function(data, *more)
        except (lua51.LuaError, MemoryError) as error:
            failure, self._failure = self._failure or error, None
        if isinstance(failure, MemoryError):
            raise OutOfMemory from failure
        raise failure

    def _check_room(self, size_bytes: int) -> None:
        """Raise OutOfMemory unless Lua can take a string of this size.

        lupa hands values over without protection, so an allocation that fails there would abort or hang the process.
        Any new string may make Lua double its table of strings, which takes up to half of the memory in use.
        """
        if self._lua.get_memory_used() * 3 // 2 + size_bytes + SPARE_BYTES > self._memory_bytes_max:
            raise OutOfMemory

    def _guarded(self, service: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a function for Lua. The wrapper never raises: it keeps the exception for `_enter`, and returns nil."""

        def guarded(*args: Any) -> Any:
            try:
                result = service(*args)
                if type(result) is bytes:
                    self._check_room(len(result))
            except BaseException as failure:
                self._failure = failure
                return None
            return True if result is None else result

        return guarded

    def _take_words(self, first: int, *words: bytes) -> None:
        """Keep a batch of the next command's arguments. `first` is the batch's position in the command, from 1."""
        self._words[first - 1 :] = words

    def _check_command(self, first: int, *last_words: bytes) -> bool:
        assert self._is_allowed is not None
        self._take_words(first, *last_words)
        words, self._words = self._words, []
        return self._is_allowed(words)

    def _command(self, resp3: bool, first: int, *last_words: bytes) -> bytes:
        assert self._call is not None
        self._take_words(first, *last_words)
        words, self._words = self._words, []
        try:
            return encode(self._call(words), resp3)
        except Refusal as refusal:
            return encode(refusal, resp3)


def _refuse_attribute(owner: object, name: object, is_setting: bool) -> NoReturn:
    raise AttributeError("Python attributes are not accessible from Lua")
