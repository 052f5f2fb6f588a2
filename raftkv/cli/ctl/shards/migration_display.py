"""The progress bar of Join, Leave, Move and Wait: bytes copied, rate and time left, overall and for each shard.

Groups report only the migrations in progress, so this module remembers the shards that have arrived. It must never make
the wait fail.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from raftkv.cli.ctl.status.health import MoveHealth
from raftkv.cli.ctl.status.migration_progress import progress_of, shard_lines
from raftkv.cli.ctl.status.shard_health import estimates_of
from raftkv.cli.exit_codes import one_line
from raftkv.cli.output.results import count
from raftkv.client.admin.past_owners import look_back
from raftkv.client.admin.status import Poller
from raftkv.protocol.errors import RaftKVError

if TYPE_CHECKING:
    from raftkv.client.admin.controllers import Controllers
    from raftkv.machines.shard_map import ShardMap

RATE_WINDOW_S = 10.0
"""The overall rate is the average over this time, which includes the gaps between shards."""
STALLED_S = 3.0
"""No rate is shown for a group that has copied nothing for this time."""
SOURCES_POLL_S = 0.5
SOURCES_POLL_S_MAX = 15.0
SOURCES_TIMEOUT_S = 1.0
SHARD_LINES_MAX = 8


class Frame(NamedTuple):
    """What the bar shows: the share that is done, from 0 to 1, and its text, of several lines."""

    share: float
    text: str


class _Copied(NamedTuple):
    at_s: float
    size_bytes: int


class Estimates:
    """Fetches the sizes of migrating shards from their earlier owners, less and less often."""

    def __init__(self, client: Controllers) -> None:
        self.by_shard: dict[int, int] = {}
        self._client = client
        self._config_num = -1
        self._addresses: list[str] = []
        self._due_s = 0.0
        self._pause_s = SOURCES_POLL_S

    async def refresh(self, latest: ShardMap, waiting: Sequence[int], now_s: float) -> None:
        if now_s < self._due_s:
            return
        with suppress(RaftKVError, OSError):
            if latest.num != self._config_num:
                past = await look_back(self._client, latest, waiting)
                self._addresses = [address for addresses in past.addresses.values() for address in addresses]
                self._config_num, self._pause_s = latest.num, SOURCES_POLL_S
            answers = await Poller(self._client.status_of, SOURCES_TIMEOUT_S).poll(self._addresses)
            self.by_shard |= estimates_of(answers)
        is_complete = self.by_shard.keys() >= set(waiting)
        self._pause_s = SOURCES_POLL_S_MAX if is_complete else min(SOURCES_POLL_S_MAX, 1.2 * self._pause_s)
        self._due_s = now_s + self._pause_s


class Tracker:
    """Turns successive polls into frames. The bar never moves backwards; the text does if a copy starts again."""

    def __init__(self) -> None:
        self._moves: dict[int, MoveHealth] = {}
        """The last known state of each shard that was ever waited for."""
        self._copied: dict[int, deque[_Copied]] = {}
        """For each destination: when its count of bytes has changed lately, oldest first."""
        self._share = 0.0

    def frame(
        self,
        latest: ShardMap,
        waiting: Sequence[int],
        reported: Mapping[int, MoveHealth],
        estimates: Mapping[int, int],
        reason: str,
        now_s: float,
    ) -> Frame:
        """`reported` has the destinations' migrations by shard. `reason` is shown unless all destinations copy."""
        for shard in self._moves.keys() - set(waiting):
            last = self._moves[shard]
            size_bytes = progress_of([last]).total_bytes or last.size_bytes
            self._moves[shard] = replace(last, phase="release", size_bytes=size_bytes, waits_for=None, slowed_by=None)
        for shard in waiting:
            unreported = MoveHealth(shard, -1, latest.owner(shard), latest.num, "waiting", 0, None, None)
            last = self._moves.get(shard, unreported)
            move = reported.get(shard) or replace(unreported, size_bytes=last.size_bytes)
            self._moves[shard] = replace(move, estimated_bytes=estimates.get(shard))
        moves = [self._moves[shard] for shard in sorted(self._moves)]
        rates = self._rates(moves, now_s)
        moves = [move if rates[move.target] else replace(move, bytes_per_s=0) for move in moves]
        # One shard of each destination carries its whole rate.
        carriers = sorted(moves, key=lambda move: move.waits_for is not None)
        overall = progress_of([replace(move, bytes_per_s=rates.pop(move.target, 0)) for move in carriers])
        arrived = len(moves) - len(waiting)
        if overall.total_bytes:
            self._share = max(self._share, min(0.99, overall.done_bytes / overall.total_bytes))
        elif not any(move.estimated_bytes for move in moves):
            self._share = max(self._share, arrived / len(moves))
        lines = [f"{arrived} of {count(len(moves), 'shard')}", str(overall)]
        lines += shard_lines(moves, overall.left_s)[:SHARD_LINES_MAX]
        notes = [f"shard {move.shard} waits: {move.waits_for}" for move in moves if move.waits_for is not None]
        if not overall.bytes_per_s or not reported.keys() >= set(waiting):
            notes.append(reason)
        notes += [move.slowed_by for move in moves if move.slowed_by and move.size_bytes]
        lines += map(one_line, notes[:1])
        return Frame(self._share, "\n".join(lines))

    def _rates(self, moves: Sequence[MoveHealth], now_s: float) -> dict[int, int]:
        """Return the recent bytes per second of each destination."""
        totals: dict[int, int] = {}
        for move in moves:
            totals[move.target] = totals.get(move.target, 0) + move.size_bytes
        rates = {}
        for gid, size_bytes in totals.items():
            history = self._copied.setdefault(gid, deque())
            if history and (size_bytes < history[-1].size_bytes or now_s - history[-1].at_s > STALLED_S):
                history.clear()  # a restart or a stall says nothing about the rate after it
            if not history or size_bytes != history[-1].size_bytes:
                history.append(_Copied(now_s, size_bytes))
            while now_s - history[0].at_s > RATE_WINDOW_S:
                history.popleft()
            first = history[0]
            rates[gid] = int((size_bytes - first.size_bytes) / (now_s - first.at_s)) if now_s > first.at_s else 0
        return rates
