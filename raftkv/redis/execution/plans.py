"""`Plan`: a command on one collection, as an operation for the state machine and a function that makes its reply."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, final

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.operations import Operation, check_operation
from raftkv.protocol.errors import TooLarge
from raftkv.redis.wire.replies import NOT_FINITE, WRONG_TYPE, Refusal

_ERRORS: Final = {
    op.WRONG_TYPE: WRONG_TYPE,
    op.NO_SUCH_KEY: "ERR no such key",
    op.OUT_OF_RANGE: "ERR index out of range",
    op.NOT_AN_INTEGER: "ERR hash value is not an integer",
    op.NOT_A_FLOAT: "ERR hash value is not a float",
    op.OVERFLOW: "ERR increment or decrement would overflow",
    op.NOT_FINITE: NOT_FINITE,
    op.NOT_A_NUMBER: "ERR resulting score is not a number (NaN)",
    op.ID_TOO_SMALL: "ERR The ID specified in XADD is equal or smaller than the target stream top item",
    op.IDS_EXHAUSTED: "ERR The stream has exhausted the last possible ID, unable to add more items",
    op.ID_BELOW_ENTRIES: "ERR The ID specified in XSETID is smaller than the target stream top item",
}


@final
class Plan:
    """`finish(reply)` converts the operation's reply, and must not change it. Without it, the two are the same."""

    __slots__ = ("finish", "operation")

    def __init__(self, operation: Operation, finish: Callable[[Any], Any] | None = None) -> None:
        """Raise Refusal if an element is too large."""
        check_elements(operation)
        self.operation = operation
        self.finish = finish

    def reply_to(self, reply: Any) -> Any:
        """Return the command's reply, which may be a Refusal."""
        if type(reply) is str:
            return refusal_for(reply)
        return reply if self.finish is None else self.finish(reply)


def check_elements(operation: Operation) -> None:
    try:
        check_operation(operation)
    except TooLarge as error:
        raise Refusal(f"ERR {error}") from None


def refusal_for(error: str) -> Refusal:
    return Refusal(_ERRORS[error])
