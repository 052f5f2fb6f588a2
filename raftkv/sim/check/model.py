"""The sequential specification of one key: a register with a version.

It follows Porcupine's models. A value's version is known once an operation has reported it; until then the state holds
a lower bound. A key's versions only increase, and may skip numbers because all keys of a shard share one revision
counter.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from raftkv.sim.check.history import Kind, Operation, Output, Status


class Register(NamedTuple):
    """The state of one key: its value, or None if it is absent, and the version of its last change.

    The version is a lower bound unless `exact`. `in_batch` says that a batched write may still share it.
    """

    value: bytes | None = None
    version: int = 0
    exact: bool = False
    in_batch: bool = False


INITIAL = Register()


def matters(operation: Operation) -> bool:
    """Whether the operation says anything about the store: a failed one doesn't, nor does a get without an answer."""
    if operation.status is Status.FAIL:
        return False
    return not (operation.is_unknown and operation.kind is Kind.GET)


def is_pure(operation: Operation) -> bool:
    """Whether the operation, as it was answered, changed nothing."""
    if operation.is_unknown:
        return False
    output = operation.output
    return operation.kind is Kind.GET or output.mismatch or (operation.kind is Kind.DELETE and output.existed is False)


def shows_versions(operations: Iterable[Operation]) -> bool:
    """Whether any operation shows or asks for a version. If none does, states can do without versions."""
    return any(operation.output.version or operation.if_version for operation in operations)


class RegisterModel:
    """Says what one key may answer, operation by operation, and how that changes its state.

    Without `versions` the states have no version, so there are fewer of them. That is sound if `shows_versions` is
    false.
    """

    def __init__(self, *, versions: bool = True) -> None:
        self._versions = versions

    def step(self, state: Register, operation: Operation) -> Register | None:
        """Return the state after `operation`, or None if it can't have answered as it did in `state`.

        An operation of unknown outcome is taken to have had its effect. None then means that it has no effect in
        `state`.
        """
        kind, output = operation.kind, operation.output
        if operation.is_unknown:
            return self._effect(state, operation)
        if output.mismatch:
            return self._refused(state, operation)
        if kind is Kind.GET:
            return self._at(state, output.version) if state.value == output.value else None
        if kind is Kind.DELETE and state.value is None:
            return None if output.existed else state
        if kind is Kind.DELETE and output.existed is False:
            return None
        return self._effect(state, operation)

    def _effect(self, state: Register, operation: Operation) -> Register | None:
        """Return the state after a write that was done in `state`; None if it can't be done there."""
        kind = operation.kind
        if kind is Kind.APPEND:
            return self._written(state, (state.value or b"") + (operation.value or b""), operation)
        if kind is Kind.CAS:
            return self._written(state, operation.value, operation) if state.value == operation.expected else None
        if kind is Kind.DELETE:
            return None if state.value is None else self._written(state, None, operation)
        assert kind is Kind.PUT, kind
        wanted = operation.if_version
        if wanted is not None:
            if (state.value is None) != (wanted == 0):
                return None
            found = self._at(state, wanted or None)
            if found is None:
                return None
            state = found
        return self._written(state, operation.value, operation)

    def _refused(self, state: Register, operation: Operation) -> Register | None:
        """Return the state after a refused cas or conditional put; None if `state` doesn't explain the refusal."""
        output: Output = operation.output
        if output.version == 0 and state.value is not None:
            return None
        if output.version and state.value is None:
            return None
        if output.shows_value and state.value != output.value:
            return None
        if operation.kind is Kind.CAS:
            return None if state.value == operation.expected else self._at(state, output.version or None)
        wanted = operation.if_version
        assert wanted is not None
        if wanted == 0:
            return None if state.value is None else self._at(state, output.version or None)
        if output.version == wanted or (state.value is not None and state.exact and state.version == wanted):
            return None
        return self._at(state, output.version or None)

    def _at(self, state: Register, version: int | None) -> Register | None:
        return at_version(state, version) if self._versions else state

    def _written(self, state: Register, value: bytes | None, operation: Operation) -> Register | None:
        return written(state, value, operation.output.version, operation.batched) if self._versions else Register(value)


def at_version(state: Register, version: int | None) -> Register | None:
    """Return `state` with the version that an answer showed for it; None if it can't have that version.

    If the answer showed none (None), the state stays as it is.
    """
    if version is None:
        return state
    if state.exact:
        return state if state.version == version else None
    return Register(state.value, version, True) if version >= state.version else None


def written(state: Register, value: bytes | None, version: int | None, batched: bool = False) -> Register | None:
    """Return the state after a write that made `version`; None if that isn't above the present one.

    If `version` is None, no answer showed which one the write made. A `batched` write may share the version of the
    batched write before it, unless a client has seen that version.
    """
    shares = batched and state.in_batch
    lowest = state.version if shares else state.version + 1
    if version is None:
        if shares and value is None:  # a batch that creates the key and deletes it again commits nothing
            return Register(None, lowest - 1)
        return Register(value, lowest, False, batched)
    if version < lowest:
        return None
    # Of an absent key no version is ever shown, so there is nothing that must equal this one.
    return Register(value, version, value is not None)
