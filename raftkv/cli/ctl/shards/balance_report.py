"""The result of `raftkv-ctl Balance` and `Plan Balance`, as text and JSON."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from raftkv.cli.ctl.shards.balance_plan import Move, totals_of
from raftkv.cli.ctl.shards.report import rate_text
from raftkv.cli.output.reports import report
from raftkv.cli.output.results import Survey, count, size_text
from raftkv.machines.shard_map import ShardMap


class BalanceReport(Survey, frozen=True):
    """The `moves` from configuration `config`. `weights` are each shard's bytes or requests per second, as `by` says.

    `reason` says why there are no moves. `made_num` is the configuration after them, or None for a preview.
    """

    by: str
    config: ShardMap
    weights: Sequence[float] = ()
    moves: Sequence[Move] = ()
    reason: str = ""
    findings: Sequence[str] = ()
    made_num: int | None = None

    def busiest(self, moves: Sequence[Move]) -> float | None:
        """Return the busiest group's weight after these moves, as a multiple of the mean; None without any weight."""
        if not any(self.weights):
            return None
        owners = list(self.config.owners)
        for move in moves:
            owners[move.shard] = move.target
        totals = totals_of(owners, self.config.groups, self.weights)
        return round(max(totals.values()) * len(totals) / sum(self.weights), 3)

    def lines(self) -> list[str]:
        before, after = self.busiest(()), self.busiest(self.moves)
        if not self.moves:
            state = "" if before is None else f"; the busiest group has {before:.2f} times the mean {self.by}"
            summary = f"no moves: {self.reason}{state}"
        else:
            moves = count(len(self.moves), "move")
            summary = f"{moves} would take" if self.made_num is None else f"OK {moves} took"
            summary += f" the busiest group from {before:.2f} to {after:.2f} times the mean {self.by}"
        rows = [[*map(str, move), self._weight_text(self.weights[move.shard])] for move in self.moves]
        header = ["SHARD", "FROM", "TO", "SIZE" if self.by == "size" else "KEYS/S"]
        return report(header, rows, [*self.findings, summary, *self.gaps()])

    def _weight_text(self, weight: float) -> str:
        return size_text(int(weight)) if self.by == "size" else rate_text(weight)

    def json(self) -> Mapping[str, Any]:
        unit = "bytes" if self.by == "size" else "per_s"
        return {
            **({} if self.made_num is None else {"ok": not self.unanswered}),
            "by": self.by,
            "config": self.config.num if self.made_num is None else self.made_num,
            "moves": [
                {"shard": shard, "from": source, "to": target, unit: round(self.weights[shard], 1)}
                for shard, source, target in self.moves
            ],
            "busiest_before": self.busiest(()),
            "busiest_after": self.busiest(self.moves),
            "reason": self.reason or None,
            "findings": list(self.findings),
            "unanswered": list(self.unanswered),
        }
