"""The base class of all requests."""

from __future__ import annotations

from typing import ClassVar, Final, cast

import msgspec

from raftkv.protocol.errors import Malformed
from raftkv.protocol.fields import Operation
from raftkv.protocol.messages import Verb

UNKNOWN: Final = "an internal or unknown request"


class Request(Operation):
    """The body of a request. The docstring of each class describes its reply."""

    verb: ClassVar[Verb]
    op_at: ClassVar[int] = 0
    """How many fields precede the operation number."""

    @classmethod
    def op(cls) -> int | None:
        """Return the operation number; None if the verb has only one kind of request."""
        return cast("int | None", cls.__struct_config__.tag)

    def validate(self) -> None:
        """Check what the field types can't express, and cap limits. Only the decoder calls this. Raise Malformed."""

    def to_fields(self) -> list[object]:
        """Return the fields to send. Trailing defaults are omitted, because earlier releases may refuse them."""
        fields = list(msgspec.structs.astuple(self))
        for default in reversed(self.__struct_defaults__):
            if fields[-1] != default:
                break
            fields.pop()
        return fields


class UnknownRequest(Request):
    """Stands for a request whose verb or operation this release doesn't know."""

    label = UNKNOWN


def require_distinct(shards: list[int]) -> None:
    if len(set(shards)) != len(shards):
        raise Malformed("a request lists a shard twice")
