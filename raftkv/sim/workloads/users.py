"""Simulated users that read and write single keys through the SDK or the Redis gateway. They share one history.

A user has at most one operation in flight, and continues under a new client ID after an unknown outcome.
"""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections.abc import Sequence

from raftkv.client.kv import RaftKV
from raftkv.client.values import Value
from raftkv.machines.commands.base import NO_SESSION
from raftkv.protocol.errors import BadRequest, CasMismatch, RaftKVError, VersionMismatch
from raftkv.sim.check.history import Kind, Output
from raftkv.sim.commands import PutCounted
from raftkv.sim.recorder import Recorder
from raftkv.sim.scenario import WorkPlan, draw


class KeyUser(ABC):
    """One sequential user that operates on single keys. Subclasses provide the client."""

    is_batched = False
    """Whether a write may be committed together with those of other users, at one version."""

    def __init__(self, host: str, recorder: Recorder, rng: random.Random, plan: WorkPlan) -> None:
        self._host = host
        self._recorder = recorder
        self._rng = rng
        self._value_bytes = plan.value_bytes
        self._mix = dict(plan.mix)
        """The weights of the kinds of operations."""
        self._name = recorder.name(host)
        self._seen: dict[bytes, Value | None] = {}
        """What the user last saw of each key, for operations that depend on it."""

    @abstractmethod
    async def _read(self, key: bytes) -> Output:
        """Read a key."""

    @abstractmethod
    async def _call(
        self, kind: Kind, key: bytes, value: bytes | None, expected: bytes | None, if_version: int | None
    ) -> Output:
        """Write a key."""

    async def act(self, key: bytes) -> None:
        """Do one operation on `key`, of a kind that the key allows."""
        if key.startswith(b"a"):
            kind = "get" if self._rng.random() < 0.4 else "append"
        else:
            kind = self._rng.choices(list(self._mix), list(self._mix.values()))[0]
        seen = self._seen.get(key)
        if kind == "get":
            await self.get(key)
        elif kind == "cas":
            expected = seen.value if seen is not None else b"none"
            await self._write(Kind.CAS, key, self._value(), expected=expected)
        elif kind == "put_if":
            await self._write(Kind.PUT, key, self._value(), if_version=seen.version if seen is not None else 0)
        elif kind == "delete":
            await self._write(Kind.DELETE, key, None)
        elif kind == "append":
            await self._write(Kind.APPEND, key, self._recorder.token())
        else:
            await self._write(Kind.PUT, key, self._value())

    async def get(self, key: bytes) -> bool:
        """Read a key, and return whether there was an answer."""
        recorder = self._recorder
        operation = recorder.begin(self._name, Kind.GET, key, None)
        try:
            output = await self._read(key)
        except RaftKVError as error:
            recorder.end(operation, None, error)
            return False
        recorder.end(operation, output, None)
        return True

    async def put(self, key: bytes) -> bool:
        """Write a key, and return whether it was acknowledged."""
        return await self._write(Kind.PUT, key, self._value())

    async def _write(
        self,
        kind: Kind,
        key: bytes,
        value: bytes | None,
        *,
        expected: bytes | None = None,
        if_version: int | None = None,
    ) -> bool:
        recorder = self._recorder
        operation = recorder.begin(self._name, kind, key, value, expected, if_version, batched=self.is_batched)
        output: Output | None = None
        failure: RaftKVError | None = None
        try:
            output = await self._call(kind, key, value, expected, if_version)
        except CasMismatch as error:
            failure = error
            absent = error.version == 0
            output = Output.mismatched(error.version, None if absent else error.current)
        except VersionMismatch as error:
            failure = error
            output = Output.mismatched(error.version)
        except RaftKVError as error:
            failure = error
        if recorder.end(operation, output, failure):
            self._name = recorder.name(self._host)
        return output is not None

    def _value(self) -> bytes:
        token = self._recorder.token()
        length = int(draw(self._rng, self._value_bytes))
        return token + b"x" * max(0, length - len(token))


class User(KeyUser):
    """A user of the SDK."""

    def __init__(
        self, host: str, kv: RaftKV, recorder: Recorder, rng: random.Random, plan: WorkPlan, *, is_next: bool = False
    ) -> None:
        super().__init__(host, recorder, rng, plan)
        self._kv = kv
        self._is_next = is_next
        """Whether the user's client is of the next release. It then tries that release's new command before a plain
        put."""

    async def _read(self, key: bytes) -> Output:
        self._seen[key] = found = await self._kv.get(key)
        return Output.read(None) if found is None else Output.read(found.value, found.version)

    async def scan(self, prefix: bytes, keys: Sequence[bytes]) -> None:
        """Scan the keys that begin with `prefix`, which are `keys`.

        A scan is not atomic, so the history records it as concurrent reads, one for each key.
        """
        recorder = self._recorder
        reads = [recorder.begin(recorder.name(self._host), Kind.GET, key, None) for key in keys]
        found: dict[bytes, Value] = {}
        failure: RaftKVError | None = None
        try:
            async for key, value in self._kv.scan(prefix):
                found[key] = value
        except RaftKVError as error:
            failure = error
        for read in reads:
            value_read = found.get(read.key)
            output = Output.read(None) if value_read is None else Output.read(value_read.value, value_read.version)
            recorder.end(read, None if failure is not None else output, failure)
        if failure is None:
            recorder.completed -= len(reads) - 1  # the scan counts as one operation

    async def _call(
        self, kind: Kind, key: bytes, value: bytes | None, expected: bytes | None, if_version: int | None
    ) -> Output:
        kv = self._kv
        if kind is Kind.DELETE:
            self._seen.pop(key, None)
            return Output.deleted(await kv.delete(key))
        assert value is not None
        if kind is Kind.APPEND:
            return Output.written(await self._append(key, value))
        if kind is Kind.CAS:
            assert expected is not None
            version = await kv.cas(key, expected, value)
        else:
            version = await self._put(key, value, if_version)
        self._seen[key] = Value(value, version)
        return Output.written(version)

    async def _append(self, key: bytes, suffix: bytes) -> int:
        """Append to a key. Sometimes try a conditional append first, which writes nothing if it is refused."""
        seen = self._seen.pop(key, None)
        if seen is not None and seen.version % 2:
            try:
                version = await self._kv.append(key, suffix, if_version=seen.version)
            except (BadRequest, VersionMismatch) as error:
                self._recorder.probes.hit(f"conditional append refused: {type(error).__name__}")
            else:
                self._recorder.probes.hit("conditional append applied")
                return version
        return await self._kv.append(key, suffix)

    async def _put(self, key: bytes, value: bytes, if_version: int | None) -> int:
        if self._is_next:
            try:
                version = await self._kv._write("put", PutCounted(*NO_SESSION, key, value, if_version), int)
            except BadRequest:
                self._recorder.probes.hit("new command refused")
            else:
                self._recorder.probes.hit("new command applied")
                return version
        return await self._kv.put(key, value, if_version=if_version)
