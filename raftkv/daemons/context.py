"""`Context`: what a member gives its role, and a role gives each of its leader terms."""

from __future__ import annotations

import random
from typing import NamedTuple

from raftkv.daemons.failpoints import Failpoints
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.remote.controller_view import ControllerView
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.tasks import Tasks


class Context(NamedTuple):
    options: DaemonOptions
    replica: Replica
    view: ControllerView
    tasks: Tasks
    rng: random.Random
    failpoints: Failpoints

    def for_term(self) -> Context:
        """Return a context whose tasks can be cancelled together when the term ends."""
        return self._replace(tasks=self.tasks.child())
