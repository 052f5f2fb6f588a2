"""A group's cluster version (`ClusterVersion`): the commands, limits and formats that all its replicas support.

`CLUSTER_VERSION` entries raise it. A command would be unsafe: a release that predates cluster versions skips unknown
commands, but rejects an entry of an unknown kind.
"""

from __future__ import annotations

from dataclasses import dataclass

import msgpack


@dataclass(frozen=True, slots=True)
class ClusterVersion:
    """Cluster version `number`: the commands, limits and formats that a group may use.

    `release` is the first release that supports it.
    """

    number: int
    release: str

    def __str__(self) -> str:
        return f"level {self.number}"

    def encode(self) -> bytes:
        """A msgpack array: [number, release]."""
        encoded: bytes = msgpack.packb([self.number, self.release])
        return encoded

    @classmethod
    def decode(cls, encoded: bytes) -> ClusterVersion:
        """Decode the output of `encode`, ignoring fields that later releases append. Raise ValueError if invalid."""
        try:
            number, release, *_ = msgpack.unpackb(encoded)
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            raise ValueError(f"can't decode cluster version: {error!r}") from error
        if type(number) is not int or number < 0 or type(release) is not str:
            raise ValueError(f"invalid cluster version: {number!r}, {release!r}")
        return cls(number, release)
