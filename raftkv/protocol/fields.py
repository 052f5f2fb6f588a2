"""Field types and base classes with which log commands and request bodies are declared.

A declaration is a `msgspec.Struct` that is encoded as the msgpack array of its fields, in order. Decoding checks every
field against its annotation; constructing an instance checks nothing. mypyc can't compile a module that declares one.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from functools import cache
from typing import Annotated, Any, ClassVar, Self, get_args

import msgpack
import msgspec
from msgspec import Meta, Struct
from msgspec.structs import FieldInfo

from raftkv.protocol.errors import BadRequest, Malformed, RaftKVError, TooLarge
from raftkv.protocol.limits import GID_MAX, ID_BYTES, KEY_BYTES_MAX, NUMBER_MAX, SHARDS_MAX, VALUE_BYTES_MAX
from raftkv.protocol.users import NODE


def size_limit(what: str, bytes_max: int) -> Meta:
    """Limit the size of a field. A longer value is refused with `TooLarge(what, bytes_max)`."""
    return Meta(max_length=bytes_max, title=what)


Number = Annotated[int, Meta(ge=0, le=NUMBER_MAX)]
Positive = Annotated[int, Meta(ge=1, le=NUMBER_MAX)]
ShardNumber = Annotated[int, Meta(ge=0, lt=SHARDS_MAX)]
Shards = Annotated[list[ShardNumber], Meta(min_length=1, max_length=SHARDS_MAX)]
Gid = Annotated[int, Meta(ge=1, le=GID_MAX)]
Id = Annotated[bytes, Meta(min_length=ID_BYTES, max_length=ID_BYTES)]
Key = Annotated[bytes, size_limit("the key", KEY_BYTES_MAX)]
Value = Annotated[bytes, size_limit("the value", VALUE_BYTES_MAX)]
Bound = Annotated[bytes, Meta(max_length=KEY_BYTES_MAX + 1)]
"""One end of a key range. The successor of the longest key is one byte longer."""

Need = tuple[int, bytes]
"""A permission, and the key or prefix on which it is needed."""


class Record(Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """An array of typed fields. It must not be part of a reference cycle, because the collector doesn't track it."""


class Operation(Record):
    """What a client or a daemon asks a daemon to do, with the permission that `daemons/server/access/` requires."""

    label: ClassVar[str] = ""
    """The name in errors and audit records, if it isn't derived from the class name. Released names never change."""
    permission: ClassVar[int] = NODE
    """The cluster-wide permission, in addition to `needs()`. By default, only daemons may send an operation."""
    needs_grant: ClassVar[bool] = False
    """The operation occupies storage and may name no key, so it needs read on at least one prefix."""
    needs_key: ClassVar[bool] = False
    """If the daemon has a cluster key, the sender must prove it even while authentication is off."""
    is_filtered: ClassVar[bool] = False
    """The reply depends on the user's permissions, so only admins may send the operation inside a RELAY: the leader
    takes the relay for a daemon, and shows it everything. That also keeps anonymous clients from using up the relay."""
    is_audited: ClassVar[bool] = False

    @classmethod
    def display_name(cls) -> str:
        return cls.label or re.sub(r"\B(?=[A-Z])", "_", cls.__name__).lower()

    @classmethod
    def from_array(cls, array: list[object]) -> Self:
        """Return the operation whose tag, if any, and fields msgpack has decoded. Raise Malformed."""
        try:
            return msgspec.convert(array, cls, builtin_types=(bytes,))
        except msgspec.ValidationError:
            fields = array if cls.__struct_config__.tag is None else array[1:]
            raise Malformed(str(explain(cls, cls.__name__, fields))) from None

    def needs(self) -> Iterable[Need]:
        """Return the permissions that depend on the fields."""
        return ()

    def audit(self) -> dict[str, object]:
        """Return the fields for the audit record. They must never include a secret."""
        return {}


def explain(kind: type[Struct], name: str, items: Sequence[object]) -> RaftKVError:
    """Return why msgspec refuses `items` as the fields of a `kind`. Its own message gives only a position."""
    fields = _fields(kind)
    has_extra = len(items) > len(fields) and kind.__struct_config__.forbid_unknown_fields
    if has_extra or len(items) < sum(field.required for field in fields):
        return BadRequest(f"malformed {name}: expected {len(fields)} fields, found {len(items)}")
    for field, item in zip(fields, items, strict=False):
        try:
            msgspec.msgpack.decode(msgpack.packb(item), type=field.type)
        except (msgspec.DecodeError, ValueError) as error:  # ValueError: nested too deeply
            limit = _size_limit_in(field.type)
            if type(item) is bytes and limit is not None:
                return TooLarge(str(limit.title), limit.max_length or 0)
            return BadRequest(f"malformed {name}: field `{field.name}`: {error}")
    return BadRequest(f"malformed {name}")


@cache
def _fields(kind: type[Struct]) -> tuple[FieldInfo, ...]:
    return msgspec.structs.fields(kind)


def _size_limit_in(annotation: Any) -> Meta | None:
    """Return the `size_limit` of a field whose type is a limited `bytes`, or that or None."""
    for each in (annotation, *get_args(annotation)):
        for meta in getattr(each, "__metadata__", ()) if getattr(each, "__origin__", None) is bytes else ():
            if isinstance(meta, Meta) and meta.title:
                return meta
    return None
