"""The values of a call's options, which are read by their declarations, so that each has a known type.

    LIMIT = Option(("--limit",), "print at most N keys", parse_count, "N")

    limit = call.get(LIMIT)  # int | None
    limit = call.get(LIMIT, 100)  # int

`command_table.py` has the three kinds of declaration: `Option`, `Flag` and `Repeatable`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Generic, Protocol, TypeVar, overload

from msgspec import Struct, field

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class OptionKey(Protocol[T_co]):
    """Identifies an option's value. `absent` is the value if the option wasn't given."""

    @property
    def key(self) -> str: ...
    @property
    def absent(self) -> T_co: ...


class Named(Struct, Generic[T], frozen=True):
    """Refers to an option that several commands declare, each with its own help, or to a value that a preview adds."""

    key: str
    absent: T


class OptionValues(Struct, frozen=True):
    """The options that were given. `by_key` has the keys of the settings file, such as `tls_ca` for --tls-ca."""

    by_key: Mapping[str, Any] = field(default_factory=dict)

    def __contains__(self, option: OptionKey[object]) -> bool:
        return option.key in self.by_key

    @overload
    def get(self, option: OptionKey[T]) -> T: ...
    @overload
    def get(self, option: OptionKey[T | None], default: T) -> T: ...
    def get(self, option: OptionKey[Any], default: Any = None) -> Any:
        return self.by_key.get(option.key, option.absent if default is None else default)

    def with_value(self, option: OptionKey[T], value: T) -> OptionValues:
        return OptionValues({**self.by_key, option.key: value})

    def without(self, option: OptionKey[object]) -> OptionValues:
        return OptionValues({key: value for key, value in self.by_key.items() if key != option.key})

    def __or__(self, other: OptionValues) -> OptionValues:
        """Combine the values. Those of `other` take precedence."""
        return OptionValues({**self.by_key, **other.by_key})


NO_OPTIONS = OptionValues()

# The options that the interpreter acts on, for every command that has them.

TIMEOUT: Named[float | None] = Named("timeout", None)
OUTPUT: Named[str | None] = Named("output", None)
VERSION = Named("version", False)
INSECURE = Named("insecure", False)
SNAPSHOT = Named("snapshot", False)
YES = Named("yes", False)
DRY_RUN = Named("dry_run", False)
ALL = Named("all", False)
PREFIX: Named[bytes | None] = Named("prefix", None)
FROM: Named[bytes | None] = Named("from", None)
TO: Named[bytes | None] = Named("to", None)
KEY: Named[object] = Named("key", None)
AFTER: Named[object] = Named("after", None)
TTL: Named[object] = Named("ttl", None)
KEEP_TTL = Named("keep_ttl", False)
IF_VERSION: Named[int | None] = Named("if_version", None)
RECURSIVE = Named("recursive", False)
ONLY: Named[tuple[bytes, ...]] = Named("only", ())
SHARDS: Named[object] = Named("shards", None)
