"""Which access is certainly revoked, judged only by what the admin has sent and has been told.

A revocation is *in force* from the return of its command until the admin sends a command that grants the access again.

    RevocationHolds     a request sent while a revocation is in force neither succeeds nor writes while it stays so
    RefusalHasNoEffect  a write that got a definite error is never stored
    WriteIsStored       an acknowledged write is stored at the end, which also shows that the other two can see writes
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftkv.machines.rows import DATA_PREFIX
from raftkv.protocol.errors import RaftKVError
from raftkv.sim.process import rows_under

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster

Access = tuple[str, str]
"""A user's name, and one of its permissions or secrets."""

ANONYMOUS: Access = ("", "")
"""Access without a login. Turning authentication on revokes it."""
PROBER = "prober"
"""The beginning of every prober's name, host and keys."""


@dataclass(eq=False)
class Revocation:
    access: Access
    since_s: float
    is_in_force: bool = True


@dataclass(eq=False)
class Request:
    """A prober's request. It writes `keys`, which no other request writes, and `revocations` forbid it."""

    text: str
    keys: list[bytes]
    revocations: list[Revocation]

    @property
    def is_forbidden(self) -> bool:
        return any(each.is_in_force for each in self.revocations)


class Revocations:
    """`watchers` are called with a user's name whenever a revocation of that user comes into force."""

    def __init__(self, cluster: Cluster) -> None:
        self.watchers: list[Callable[[str], None]] = []
        self.enforced = 0
        """How many revocations came into force while authentication was on."""
        self._cluster = cluster
        self._in_force: dict[Access, Revocation] = {}
        self._unconfirmed: dict[Access, None] = {}
        self._in_doubt: dict[Request, None] = {}
        self._refused: list[Request] = []
        self._acknowledged: list[Request] = []

    @property
    def is_enforced(self) -> bool:
        return ANONYMOUS in self._in_force

    # ---- the admin

    def revoked(self, accesses: Iterable[Access]) -> None:
        now = self._cluster.world.scheduler.now
        new = [access for access in accesses if access not in self._in_force]
        self._in_force.update({access: Revocation(access, now) for access in new})
        self.enforced += bool(new) and self.is_enforced
        for name in dict.fromkeys(name for name, _ in new):
            for watcher in list(self.watchers):
                watcher(name)

    def unconfirmed(self, accesses: Iterable[Access]) -> None:
        """Note a revocation that is committed, and comes into force with `confirmed`."""
        self._unconfirmed.update(dict.fromkeys(accesses))

    def confirmed(self) -> None:
        accesses, self._unconfirmed = self._unconfirmed, {}
        self.revoked(accesses)

    def granting(self, accesses: Iterable[Access]) -> None:
        """Call this before a grant is sent. From then on, a delayed request may succeed."""
        self._check_forbidden_writes()
        for access in accesses:
            self._unconfirmed.pop(access, None)
            if access in self._in_force:
                self._in_force.pop(access).is_in_force = False

    # ---- the probers

    def forbidding(self, needs: Iterable[Access]) -> list[Revocation]:
        return [self._in_force[each] for each in needs if each in self._in_force] if self.is_enforced else []

    def sending(self, text: str, needs: Iterable[Access], keys: list[bytes]) -> Request:
        request = Request(f"{text}, sent at {self._cluster.world.scheduler.now:.3f} s", keys, self.forbidding(needs))
        if request.keys and request.revocations:
            self._in_doubt[request] = None
        return request

    def answered(self, request: Request, error: RaftKVError | None) -> None:
        if error is None:
            if request.is_forbidden:
                self._violated(request, "succeeded")
            self._acknowledged.append(request)
        elif error.definite:
            self._in_doubt.pop(request, None)
            self._refused.append(request)

    # ---- the data

    def check_final_data(self) -> None:
        self._check_forbidden_writes()
        stored = self._stored_keys()
        for request in self._refused:
            if stored.intersection(request.keys):
                return self._cluster.violate(f"RefusalHasNoEffect: {request.text}, was refused and is stored")
        for request in self._acknowledged:
            if not stored.issuperset(request.keys):
                return self._cluster.violate(f"WriteIsStored: {request.text}, was acknowledged and is missing")
        return None

    def _check_forbidden_writes(self) -> None:
        self._in_doubt = {request: None for request in self._in_doubt if request.is_forbidden}
        stored = self._stored_keys() if self._in_doubt else set()
        for request in self._in_doubt:
            if stored.intersection(request.keys):
                self._violated(request, "is stored")

    def _stored_keys(self) -> set[bytes]:
        """Return the probers' keys that any running replica stores."""
        keys: set[bytes] = set()
        marker = PROBER.encode()
        for process in self._cluster.daemons:
            if process.started and process.daemon is not None:
                rows = rows_under(process.daemon.store.engine, DATA_PREFIX)
                keys.update(row[row.index(marker) :] for row in rows if marker in row)
        return keys

    def _violated(self, request: Request, result: str) -> None:
        since_s = min(each.since_s for each in request.revocations if each.is_in_force)
        self._cluster.violate(f"RevocationHolds: {request.text}, {result}; the access was revoked at {since_s:.3f} s")
