"""The cluster versions that this release supports: what replicas may write, send and store.

A `CLUSTER_VERSION` log entry raises a group's version once all its replicas support the new one. `machines/commands/`
and `machines/formats.py` define the version that each command, limit and format requires.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftkv import __version__
from raftkv.raft.cluster_version import ClusterVersion


class Release(NamedTuple):
    """One release of raftkv, and the cluster versions that it knows.

    `first` has an item for each of these versions, from 0 on: the name of the first release that knew it. `lowest` is
    the number of its `floor`.
    """

    name: str
    first: tuple[str, ...]
    lowest: int = 5

    @property
    def floor(self) -> ClusterVersion:
        """The lowest cluster version at which the release serves. It refuses daemons that don't support it."""
        return self.cluster_version(self.lowest)

    @property
    def highest(self) -> int:
        """The number of the highest cluster version that the release knows."""
        return len(self.first) - 1

    def cluster_version(self, number: int) -> ClusterVersion:
        """Return cluster version `number`, which the release must know."""
        return ClusterVersion(number, self.first[number])


PRESENT: Final[Release] = Release(__version__, ("0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"))
"""The release of this program. Its cluster versions are frozen at its release (docs/internals/cluster-versions.md)."""

GROUND: Final[ClusterVersion] = PRESENT.cluster_version(0)
"""The version of a group whose log has no `CLUSTER_VERSION` entry."""

FLOOR: Final[ClusterVersion] = PRESENT.floor

SECURE_VERSION: Final = 6
"""From this version on, a process that is open to the network exits, unless it has `--insecure`."""

WHOLE_JOURNALS_VERSION: Final = 6
"""From this version on, journals keep every old value, even if a log entry exceeds the leader's budget."""

TRAILS_VERSION: Final = 6
"""From this version on, a cluster can have a continuous backup, and can be restored from one."""

DATABASES_PREFIX: Final = b"\xffredis-db"
"""The keys that begin like this belong to Redis' databases beyond 0. No text in UTF-8 does."""

# The versions below the floor at which a command's effect, or a file, changed. Old data needs them.

MEMBERS_VERSION: Final = 1
"""From this version on, a group can admit new stores, and gives them member IDs."""

VOTES_VERSION: Final = 2
"""From this version on, a transaction over several groups is committed as soon as all its shards have logged a yes."""

FENCES_VERSION: Final = 2
"""From this version on, keys' versions keep rising after the last group has left, and so do fencing tokens."""

COLLECTIONS_VERSION: Final = 2
"""From this version on, a key may hold a hash, list, set, sorted set or stream, and deletes leave marks for WATCH."""

MIGRATION_VERSION: Final = 3
"""From this version on, far more keys of a shard may change during its migration."""

RANGES_VERSION: Final = 3
"""From this version on, scans may be part of a transaction."""

REBUILD_VERSION: Final = 3
"""From this version on, a large range removal may rebuild its collection from the remaining elements."""

WHOLE_TXN_VERSION: Final = 3
"""From this version on, a transaction that has begun its work on collections may exceed its entry's work budget."""

DELETED_GROUPS_VERSION: Final = 4
"""From this version on, the controllers stop publishing the addresses of groups that nodes have deleted."""


def too_old(who: str, release: str, needed: ClusterVersion) -> str:
    """Return, in words, that the release of the daemon `who` is too old for cluster version `needed`.

    Such a daemon can't join a group at that version, and keeps its own group from going there.
    """
    return f"{who} runs release {release}, and {needed} needs release {needed.release} or a later one"


def below_floor(who: str, its_release: str, mine: Release = PRESENT) -> str:
    """Return what the operator must do about the daemon `who`, whose release doesn't support the floor of `mine`."""
    return (
        f"{who} runs release {its_release}, which can't run beside {mine.name}; upgrade all daemons to "
        f"{mine.floor.release} and run its `raftkv-ctl upgrade` first, or stop all daemons and install {mine.name} "
        "(see `raftkv manual upgrades`)"
    )
