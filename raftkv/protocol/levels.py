"""The cluster versions (`level` in code) that this release supports: what replicas may write, send and store.

A `LEVEL` log entry raises a group's version once all its replicas support the new one. `machines/commands/` and
`machines/formats.py` define the version that each command, limit and format requires.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftkv import __version__
from raftkv.raft.level import Level


class Release(NamedTuple):
    """One release of raftkv, and the levels that it knows.

    `first` has an item for each of these levels, from 0 on: the name of the first release that knew it. `lowest` is the
    number of its `floor`.
    """

    name: str
    first: tuple[str, ...]
    lowest: int = 5

    @property
    def floor(self) -> Level:
        """The lowest level at which the release serves. It refuses daemons that don't support that level."""
        return self.level(self.lowest)

    @property
    def highest(self) -> int:
        """The number of the highest level that the release knows."""
        return len(self.first) - 1

    def level(self, number: int) -> Level:
        """Return the level `number`, which the release must know."""
        return Level(number, self.first[number])


PRESENT: Final[Release] = Release(__version__, ("0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"))
"""The release of this program. Its cluster versions are frozen at its release (docs/internals/cluster-versions.md)."""

GROUND: Final[Level] = PRESENT.level(0)
"""Level 0: that of a group whose log has no LEVEL entry, and the only one that a daemon of release 0.1.0 knows."""

FLOOR: Final[Level] = PRESENT.floor

MEMBERS_LEVEL: Final = 1
"""From this level on the log of a group says where its members live, and the group can admit new stores."""

BACKUP_LEVEL: Final = 1
"""From this level on a cluster can be backed up and restored."""

GATEWAY_LEVEL: Final = 1
"""From this level on Redis clients have several databases, and messages."""

DATABASES_PREFIX: Final = b"\xffredis-db"
"""From GATEWAY_LEVEL on, the keys that begin like this belong to Redis' databases beyond 0. No text in UTF-8 does."""

RELAYING_LEVEL: Final = 1
"""A daemon that knows this level passes clients' requests on to its leader, even while its group is at a lower one."""

VOTES_LEVEL: Final = 2
"""From this level on a transaction over several groups is committed as soon as all its shards have logged a yes."""

ONLY_ONE_COORDINATOR_GROUP: Final = (
    f"a second coordinator group needs cluster version {VOTES_LEVEL}; run `raftkv-ctl upgrade`"
)

INCR_LEVEL: Final = 2
"""From this level on an increment is one command. Below it, clients use a transaction."""

USERS_LEVEL: Final = 2
"""From this level on a cluster has users. A daemon that knows this level answers HEALTH."""

FENCES_LEVEL: Final = 2
"""From this level on versions keep rising after the last group has left, and so do the fencing tokens of locks."""

COLLECTIONS_LEVEL: Final = 2
"""From this level on a key may hold a hash, list, set, sorted set or stream, and deletes leave marks for WATCH."""

INTEGRITY_LEVEL: Final = 3
"""A daemon that supports this version understands doubtful votes, checks its tables before it copies them, and
computes digests."""

MIGRATION_LEVEL: Final = 3
"""From this cluster version on, far more keys of a shard may change during its migration. A daemon that
supports it answers ROOM."""

MAP_DELTAS_LEVEL: Final = 3
"""From this level on the controllers answer a poll with the changes to the shard map that the caller already has."""

RANGES_LEVEL: Final = 3
"""From this version on, clients scan and count with RANGE, and delete a prefix with `DeleteSlice`. Scans may
be reverse, or part of a transaction or a snapshot."""

REBUILD_LEVEL: Final = 3
"""From this version on, a large range removal may rebuild its collection from the remaining elements."""

WHOLE_TXN_LEVEL: Final = 3
"""From this version on, a transaction that has begun its work on collections may exceed its entry's work budget."""

NODES_LEVEL: Final = 3
"""From this version on, the controllers have a node table. Every daemon that a node runs supports it."""

LOG_END_LEVEL: Final = 4
"""A leader that supports this version tells a doubtful follower where its log ends."""

DELETED_GROUPS_LEVEL: Final = 4
"""From this cluster version on, the controllers stop publishing the addresses of groups that nodes have deleted."""

NAMES_LEVEL: Final = 4
"""From this cluster version on, a RANGE may have delimiters, and then skips the keys below each name."""

TTL_WRITES_LEVEL: Final = 4
"""From this cluster version on, one command increments with a TTL, and one overwrites a value but keeps its TTL."""

EVENTS_LEVEL: Final = 4
"""A daemon that supports this version keeps a log of events."""

PERMITS_LEVEL: Final = 4
"""From this cluster version on, the node table has the permits of `drain`."""

MORE_COORDINATORS_LEVEL: Final = 4
"""From this cluster version on, nodes run several coordinator groups, and each does the work of one that is down.
Release 0.4.0 could register one too early."""

DIAL_BACK_LEVEL: Final = 4
"""A daemon that supports this version dials its leader on request."""

CONSUMERS_LEVEL: Final = 5
"""From this cluster version on, gateways flag consumers' pushes, and a full group pauses the other groups' pops."""

TTL_CAP_LEVEL: Final = 5
"""From this cluster version on, one command increments a counter and limits its TTL."""

LONG_PAUSES_LEVEL: Final = 5
"""From this cluster version on, a snapshot may pause writes and commits for more than a second."""

JOURNALS_LEVEL: Final = 5
"""From this cluster version on, shards keep journals of the prefixes that an admin has chosen to retain."""


def too_old(who: str, release: str, needed: Level) -> str:
    """Return, in words, that the release of the daemon `who` is too old for the level `needed`.

    Such a daemon can't join a group at that level, and keeps its own group from going there.
    """
    return f"{who} runs release {release}, and {needed} needs release {needed.release} or a later one"


def below_floor(who: str, its_release: str, mine: Release = PRESENT) -> str:
    """Return what the operator must do about the daemon `who`, whose release doesn't support the floor of `mine`."""
    return (
        f"{who} runs release {its_release}, which can't run beside {mine.name}; upgrade all daemons to "
        f"{mine.floor.release} and run its `raftkv-ctl upgrade` first, or stop all daemons and install {mine.name} "
        "(see `raftkv manual upgrades`)"
    )
