"""How a replica with an empty data directory gets its first membership: it bootstraps a new group, or is admitted.

`replica/bootstrap.py` has the rules. This module decides when they apply, and keeps what the daemon reports while it
waits.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.bootstrap import GroupBootstrap
from raftkv.protocol.messages import Hello
from raftkv.raft.membership import Membership
from raftkv.storage.store import Store

log = logging.getLogger("raftkv.daemons.peers")

OnFormed = Callable[[Membership, Hello | None], None]
"""Receives the first membership, with the hello of the member that sent it, or None if the group is new."""


class Bootstrap:
    """The state of a replica that has no membership yet. It is inactive if `formed` is true, and after `finish`."""

    def __init__(self, options: DaemonOptions, store: Store, *, formed: bool, on_formed: OnFormed) -> None:
        self._options = options
        self._store = store
        self._on_formed = on_formed
        self._bootstrap = None if formed else GroupBootstrap(options.replica, store.identity.store_id, options.peers)
        self.admission: str | None = None
        """Why this replica waits to be admitted, and which command admits it; None unless it waits for that."""

    @property
    def in_progress(self) -> bool:
        return self._bootstrap is not None

    @property
    def may_form(self) -> bool:
        """Whether a new group may form. Controllers create the cluster, and other roles must know its ID first.

        A replica that an existing group has admitted learns the ID from the members. Under a node, only initial members
        may form a group.
        """
        if self._options.supervision is not None and not self._options.supervision.is_initial:
            return False
        return self._options.role == "controller" or bool(self._store.identity.cluster_id)

    def missing(self) -> tuple[int, ...]:
        """Return the initial members whose hellos this replica still needs to form a new group."""
        return self._bootstrap.missing if self._bootstrap is not None else ()

    def try_to_form(self) -> None:
        """Form the group if no hello is missing, as in a group of one replica."""
        if self._bootstrap is not None and self.may_form:
            membership = self._bootstrap.alone()
            if membership is not None:
                self._on_formed(membership, None)

    def on_hello(self, hello: Hello) -> None:
        """Handle a peer's verified hello, which may complete a new group or bring an existing group's membership."""
        if self._bootstrap is not None and (hello.formed or self.may_form):
            membership = self._bootstrap.heard(hello)
            if membership is not None:
                self._on_formed(membership, hello if hello.formed else None)

    def on_refused(self, peer: int, reason: str) -> None:
        """Handle a refusal by `peer`, which is a member of the existing group."""
        assert self._bootstrap is not None
        self._bootstrap.refused_by(peer)
        self.wait_for_admission(reason)

    def wait_for_admission(self, reason: str) -> None:
        """Record that the group exists without this replica, and log the reason if it has changed."""
        if self.admission != reason:
            self.admission = reason
            level = logging.WARNING if self._options.supervision is None else logging.INFO
            log.log(level, "%s waits to be admitted: %s", self._options.name, reason)

    def finish(self) -> None:
        self._bootstrap = None
        self.admission = None
