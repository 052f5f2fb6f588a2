"""The benchmark parameters, which every load generator process receives, and the tally of request outcomes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import TYPE_CHECKING, Any

from raftkv.bench.histogram import Histogram
from raftkv.client.access import rotatable
from raftkv.client.admin.controllers import Controllers
from raftkv.client.kv import RaftKV
from raftkv.protocol.credentials import ClusterKey

if TYPE_CHECKING:
    import ssl

KEY_PREFIX = b"bench:"
"""The prefix of all keys of a benchmark."""


class BadPlan(Exception):
    """The plan can't be carried out on this cluster; str() is one line for people."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The options of one measurement.

    - `rate`: requests per second of all processes together, None for a closed loop.
    - `conflict`: the share (0 to 1) of requests on the few common keys, for which clients compete.
    - `groups`: how many groups the requests touch, None for all. Only scenarios that choose keys by their groups use
      it.
    - `batch`: how many keys one transaction of the batch scenarios writes.
    - `tls`: the files of certificate, key and CA, if the cluster speaks TLS. `tls_data` has their content as Latin-1,
      because a pipe can't be read again.
    - `user` and `password`, or `cluster_keys`: the credentials. A plan reaches other processes only through a pipe.
    - `insecure` and `withheld`: as in `Access`.
    """

    scenario: str
    controllers: tuple[str, ...]
    timeout_s: float
    clients: int
    processes: int
    duration_s: float
    warmup_s: float
    keys: int
    value_bytes: int
    conflict: float
    groups: int | None
    batch: int
    rate: float | None
    seed: int
    tls: tuple[str | None, ...] | None = None
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    cluster_keys: tuple[str, ...] = field(default=(), repr=False)
    password_file: str | None = None
    tls_data: tuple[str, ...] = field(default=(), repr=False)
    insecure: bool | None = None
    withheld: str = ""

    def client(self) -> RaftKV:
        """Return a new client of the store. The caller has to close it."""
        client = RaftKV(self.controllers, **self._arguments())
        client._cluster.pool.withheld = self.withheld
        return client

    def admin(self) -> Controllers:
        """Return a new client of the controllers. The caller has to close it."""
        client = Controllers(self.controllers, **self._arguments())
        client._cluster.pool.withheld = self.withheld
        return client

    def _arguments(self) -> dict[str, Any]:
        return {
            "timeout_s": self.timeout_s,
            "ssl": None if self.tls is None else _context(self.tls, self.tls_data),
            "insecure": self.insecure,
            "user": self.user,
            "password": rotatable(self.password, self.password_file),
            "cluster_key": ClusterKey([key.encode() for key in self.cluster_keys]) if self.cluster_keys else None,
        }

    @classmethod
    def decode(cls, encoded: dict[str, Any]) -> Plan:
        """Return the plan that was sent as JSON, in the form of `asdict`."""
        arrays: dict[str, Any] = {name: tuple(value) for name, value in encoded.items() if type(value) is list}
        return cls(**encoded | arrays)

    def clients_of(self, process: int) -> range:
        """Return the numbers of the clients that run in the loading process with the number `process`."""
        return range(process, self.clients, self.processes)


@cache
def _context(paths: tuple[str | None, ...], texts: tuple[str, ...]) -> ssl.SSLContext:
    """Return the TLS context, the same for all clients of a process."""
    from raftkv.protocol.security.pem_files import PemFile
    from raftkv.protocol.tls import client_context

    cert, key, ca = (path and PemFile(path, text.encode("latin-1")) for path, text in zip(paths, texts, strict=True))
    assert ca is not None
    return client_context(cert, key, ca)


@dataclass(slots=True)
class Tally:
    """How some requests ended.

    - `done`: how many succeeded. `latency` has only those.
    - `unknown`, `errors`: how many had an unknown outcome or failed, by the name of the exception.
    - `retries`: how many requests the SDK sent again.
    - `failed_attempts`: how many attempts of transactions lost against others and began again.
    """

    done: int = 0
    unknown: Counter[str] = field(default_factory=Counter)
    errors: Counter[str] = field(default_factory=Counter)
    retries: int = 0
    failed_attempts: int = 0
    latency: Histogram = field(default_factory=Histogram)

    @property
    def requests(self) -> int:
        return self.done + self.unknown.total() + self.errors.total()

    def add(self, other: Tally) -> None:
        self.done += other.done
        self.unknown.update(other.unknown)
        self.errors.update(other.errors)
        self.retries += other.retries
        self.failed_attempts += other.failed_attempts
        self.latency.add(other.latency)

    def encode(self) -> list[object]:
        """Return the tally as a list, which JSON can hold."""
        latency = self.latency.encode()
        return [self.done, dict(self.unknown), dict(self.errors), self.retries, self.failed_attempts, latency]

    @classmethod
    def decode(cls, encoded: Sequence[Any]) -> Tally:
        """Turn a list from `encode` back into a tally."""
        done, unknown, errors, retries, failed_attempts, latency = encoded
        return cls(done, Counter(unknown), Counter(errors), retries, failed_attempts, Histogram.decode(latency))


Series = dict[int, dict[str, Tally]]
"""How requests ended: series[second][kind] is the tally of one kind of request, by the second in which they ended."""


def add_series(into: Series, second: int, kinds: dict[str, Tally]) -> None:
    """Add to `into` what one process has reported of one second: a tally for each kind of request."""
    here = into.setdefault(second, {})
    for kind, tally in kinds.items():
        here.setdefault(kind, Tally()).add(tally)
