"""Keeps a daemon or a node from serving an open cluster to the network (docs/decisions/0063-secure-by-default.md).

A *hazard* is a listener beyond loopback that lacks TLS or authentication, or a cluster key that all accounts can read.
`--insecure` excuses the former. A process with a hazard creates no cluster, and exits from cluster version 6 on. Below
that version it only warns, so that an open cluster of 0.6.0 can be upgraded, repaired and then secured.
"""

from __future__ import annotations

import logging
import shlex
import stat
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.process.fatal import Unsafe
from raftkv.protocol.addresses import is_loopback, parse_address
from raftkv.protocol.cluster_versions import SECURE_VERSION
from raftkv.protocol.credentials import ClusterKey
from raftkv.protocol.replies.nodes import OR_STAY_OPEN, STOPS_AT_SECURE_VERSION, Hazards
from raftkv.protocol.replies.status import ExposureStatus
from raftkv.protocol.transport.lookup import look_up

log = logging.getLogger("raftkv.daemons.access")

SECURE_A_NEW_CLUSTER = (
    "run `raftkv secure pki --hosts HOST,…` once, and `raftkv setup FILE` on each host with its pki/HOST.setup (see "
    f"`raftkv manual nodes`; without nodes, `raftkv manual hand-started`), {OR_STAY_OPEN}"
)
SECURE_A_RUNNING_CLUSTER = f"secure it (see `raftkv manual security`), {OR_STAY_OPEN}"


async def with_exposed(options: DaemonOptions) -> DaemonOptions:
    """Return the options with `exposed` filled in. A node's daemon shares all of the node's listeners."""
    if options.supervision is not None:
        return replace(options, exposed=options.supervision.exposed)
    listeners = filter(None, (options.listen, options.redis_listen))
    return replace(options, exposed=tuple([each for each in listeners if not await _is_local(each)]))


async def _is_local(address: str) -> bool:
    try:
        return all(map(is_loopback, await look_up(parse_address(address)[0])))
    except (OSError, UnicodeError):
        return False


class Guard:
    """The hazards of one process. `fatal(text)` ends it."""

    def __init__(self, name: str, options: DaemonOptions, fatal: Callable[[str], None]) -> None:
        self._name = name
        self._options = options
        self._fatal = fatal
        self._passed_with: bool | None = None
        """Whether authentication was on at the last check that counted; None before the first."""

    def hazards(self, advice: str = SECURE_A_RUNNING_CLUSTER) -> Hazards:
        network, key = self._of_listeners(advice), _public_key(self._options.cluster_key)
        return network._replace(always="; ".join(filter(None, (key, network.always))))

    def _of_listeners(self, advice: str) -> Hazards:
        options = self._options
        if options.insecure or not options.exposed:
            return Hazards()
        listens = f"it listens on {' and '.join(options.exposed)}"
        if options.tls is None:
            return Hazards(f"{listens} without TLS; {advice}")
        if options.accepts_plain:
            return Hazards(f"{listens} with --tls-mode {options.tls_mode}, which admits clients without TLS; {advice}")
        if options.tls_clients == "optional":
            return Hazards("", f"{listens} with optional client certificates, so it needs authentication on")
        return Hazards()

    def creation_problem(self) -> str:
        """Return why this process must not create a cluster; empty if it may."""
        hazards = self.hazards(SECURE_A_NEW_CLUSTER)
        if hazards.without_auth and not hazards.always and self._options.auth != "on":
            return f"{self._name} creates no cluster: {hazards.without_auth}; omit --auth off, {OR_STAY_OPEN}"
        return hazards.always and f"{self._name} creates no cluster: {hazards.always}"

    def check_creation(self) -> None:
        if problem := self.creation_problem():
            self._fatal(Unsafe(problem))

    def check(self, cluster_version: int, is_auth_on: bool) -> None:
        """End the process if it must not serve at this cluster version.

        The key's mode counts only the first time: otherwise one careless renewal would stop all daemons at once. A
        node judges it for its daemons, or each repair would then stop the node that gets the new replica.
        """
        if cluster_version < SECURE_VERSION or is_auth_on is self._passed_with:
            return
        judges_key = self._passed_with is None and self._options.supervision is None
        hazards = self.hazards() if judges_key else self._of_listeners(SECURE_A_RUNNING_CLUSTER)
        if problem := hazards.given(is_auth_on):
            first = "" if hazards.always else "; `auth on` needs running daemons, so set the variable first"
            self._fatal(Unsafe(f"{self._name} can't serve at cluster version {cluster_version}: {problem}{first}"))
        self._passed_with = is_auth_on

    def status(self, is_auth_on: bool) -> ExposureStatus:
        options, hazards = self._options, self.hazards()
        return {
            "listeners": list(options.exposed),
            "open": bool(options.exposed) and not is_auth_on and self._admits_plain,
            "unsafe": hazards.given(is_auth_on),
            "without_auth": hazards.without_auth,
        }

    @property
    def _admits_plain(self) -> bool:
        return self._options.tls is None or self._options.accepts_plain

    def warn(self, is_auth_on: bool) -> None:
        """Log the hazards, and those that `--insecure` excuses."""
        if self._options.exposed and self._admits_plain:
            log.warning(
                "%s: listening on %s without %s",
                self._name,
                " and ".join(self._options.exposed),
                "TLS; secrets and data can be read on the network"
                if is_auth_on
                else "authentication; any client that can connect can read and delete all data",
            )
        if problem := self.hazards().given(is_auth_on):
            log.warning("%s: %s: %s", self._name, STOPS_AT_SECURE_VERSION, problem)


def _public_key(key: ClusterKey | None) -> str:
    """A group may read the file: that is how Kubernetes and systemd share a secret with a service."""
    if key is not None and key.reloader is not None:
        with suppress(OSError):
            path = Path(key.reloader.current.path).resolve()
            if path.stat().st_mode & stat.S_IROTH and all(each.stat().st_mode & stat.S_IXOTH for each in path.parents):
                return f"its cluster key is readable by all users; run `chmod o= {shlex.quote(str(path))}`"
    return ""
