"""The invariants about the events that one watcher receives.

WatchIsComplete       per shard, the changes equal the committed ones, from the start or `Synced` to the end or `Reset`
WatchIsAtomic         the changes of one revision of a shard are in one batch
ListingMatchesState   at `Synced`, the listing and its changes add up to a state that each shard has had since
ProgressIsTrue        `Progress` follows every write that was acknowledged before its `as_of`

Where a watch starts is known only within bounds. Each shard therefore has a set of possible places, until a change of
that shard is delivered.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from raftkv.client.watch.events import Change
from raftkv.sim.probes import Probes
from raftkv.sim.watch.oracle import Oracle, Selection


class Place(NamedTuple):
    """How many commits of a shard a watcher may have passed, and the keys of the last one that it still lacks."""

    passed: tuple[int, ...]
    lacking: frozenset[bytes] = frozenset()


class Sequence:
    """Checks the events of a watch, and of the watches that resume it. `places` is None during a listing."""

    def __init__(
        self, oracle: Oracle, selection: Selection, keys_only: bool, probes: Probes, violate: Callable[[str, str], None]
    ) -> None:
        self.selection = selection
        self.keys_only = keys_only
        self.places: list[Place] | None = None
        self._oracle = oracle
        self._commits = oracle.commits[selection]
        self._probes = probes
        self._violate = violate
        self._listed: dict[bytes, Change] = {}
        self._listed_from: list[int] = []

    @property
    def is_caught_up(self) -> bool:
        return self.places is not None and all(
            len(commits) in place.passed for commits, place in zip(self._commits, self.places, strict=True)
        )

    def start(self, entered_s: float) -> None:
        """Start after the writes that were acknowledged at `entered_s`, and before those that aren't applied by now."""
        floors = self._oracle.acknowledged_before(entered_s, self.selection)
        self.places = [
            Place(tuple(range(floor, len(commits) + 1))) for floor, commits in zip(floors, self._commits, strict=True)
        ]
        if not all(place.passed for place in self.places):
            self._violate("WatchIsComplete", "the watch starts before a transaction that was already acknowledged")

    def start_listing(self, entered_s: float) -> None:
        self.places, self._listed = None, {}
        self._listed_from = self._oracle.acknowledged_before(entered_s, self.selection)

    def change(self, change: Change) -> None:
        committed = self._oracle.changes.get((change.key, change.revision))
        if committed is not None and self.keys_only:
            committed = committed._replace(value=None)
        is_pair = self.places is None and change.key not in self._listed and change.ttl_s is None
        is_pair = is_pair and change.kind == "put" and not change.operations
        if committed is not None and is_pair and committed.kind in ("put", "ttl"):
            committed = committed._replace(kind="put", ttl_s=None, operations=())
        if change != committed or not self.selection.has(change.key):
            self._violate("WatchIsComplete", f"got {_show(change)}, but {_show(committed)} was committed")
        elif self.places is None:
            self._list(change)
        else:
            self._advance(self.places, change)
            if change.operations:
                self._probes.hit("watch got a collection's operations")

    def _list(self, change: Change) -> None:
        last = self._listed.get(change.key)
        self._listed[change.key] = change
        if last is not None:
            later = (each.changes.get(change.key) for each in self._commits[change.shard])
            expected = next((each for each in later if each and each.revision > last.revision), None)
            if expected is None or expected.revision != change.revision:
                self._violate("WatchIsComplete", f"got {_show(change)} after {_show(last)}, during a listing")

    def _advance(self, places: list[Place], change: Change) -> None:
        commits, (passed, lacking) = self._commits[change.shard], places[change.shard]
        if lacking:
            if change.key not in lacking or change.revision != commits[passed[0] - 1].revision:
                self._violate("WatchIsComplete", f"got {_show(change)} instead of the changes of {sorted(lacking)}")
            places[change.shard] = Place(passed, lacking - {change.key})
            return
        for count in passed:
            if count < len(commits) and commits[count].revision == change.revision:
                places[change.shard] = Place((count + 1,), frozenset(commits[count].changes) - {change.key})
                if passed == (count,) and count and commits[count - 1].gid != commits[count].gid:
                    self._probes.hit("watch followed a handover")
                return
        expected = [commit.revision for count in passed for commit in commits[count : count + 1]]
        self._violate("WatchIsComplete", f"got {_show(change)}, but the next revision is one of {expected}")

    def end_of_batch(self, shards: set[int]) -> None:
        for shard, place in enumerate(self.places or ()):
            if place.lacking and shard in shards:
                self._violate("WatchIsAtomic", f"a batch lacks the changes of {sorted(place.lacking)}")

    def synced(self) -> None:
        if self.places is not None:
            self._violate("ListingMatchesState", "got Synced without a listing")
            return
        self.places = []
        for shard, commits in enumerate(self._commits):
            listed = {
                key: change.revision
                for key, change in self._listed.items()
                if change.shard == shard and change.kind in ("put", "ttl")
            }
            passed = tuple(
                count
                for count in range(self._listed_from[shard], len(commits) + 1)
                if listed == {key: pair.version for key, pair in (commits[count - 1].pairs if count else {}).items()}
            )
            if not passed:
                self._violate("ListingMatchesState", f"shard {shard} hasn't had the versions {listed} since the start")
            self.places.append(Place(passed))

    def progress(self, as_of_s: float) -> None:
        if self.places is None:
            self._violate("ProgressIsTrue", "got Progress during a listing")
            return
        for shard, floor in enumerate(self._oracle.acknowledged_before(as_of_s, self.selection)):
            place = self.places[shard]
            passed = tuple(count for count in place.passed if count - bool(place.lacking) >= floor)
            if not passed:
                self._violate(
                    "ProgressIsTrue",
                    f"got progress as of {as_of_s:.3f} s after {max(place.passed, default=0)} commits of shard "
                    f"{shard}, but commit {floor} was acknowledged before",
                )
            self.places[shard] = place._replace(passed=passed)


def _show(change: Change | None) -> str:
    return "nothing" if change is None else repr(change._replace(value=change.value and change.value[:40]))
