"""Compares what a salvage reports and restores with a plain replay of its survivors."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from raftkv.machines.commands.base import Command
from raftkv.machines.commands.transactions import TxnVote
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.records import item_from_wire
from raftkv.machines.shard_states import ShardState
from raftkv.salvage.findings import Findings
from raftkv.salvage.holders import Condition
from raftkv.salvage.transactions import Verdict
from raftkv.sim.probes import Probes
from raftkv.sim.salvage.images import Image, ShardCopy, newest

APPLIED = (Verdict.COMMITTED, Verdict.PARTIAL)


class Oracle:
    """What a salvage must find in `groups`, each of which is a list of one group's images."""

    def __init__(self, groups: Sequence[Sequence[Image]]) -> None:
        self._groups = groups
        self._survivors = [newest(images) for images in groups]
        self._copies = [copy for image in self._survivors for copy in image.shards()]
        whole = [copy for copy in self._copies if copy.shard.state != ShardState.IMPORTING]
        self._whole = Counter(copy.shard.number for copy in whole)
        self.holders = {copy.shard.number: copy for copy in sorted(whole, key=lambda copy: copy.shard.incarnation)}

    def participants(self) -> dict[bytes, set[int]]:
        """Return the shards of each transaction that its votes decide, as far as the holders show them."""
        found: dict[bytes, set[int]] = {}
        for number, copy in self.holders.items():
            for txid, outcome in copy.outcomes().items():
                if outcome.committed and outcome.by_votes:
                    found.setdefault(txid, set()).add(number)
            for txid, prepared in copy.shard.locks.prepared.items():
                found.setdefault(txid, set()).update(prepared.shards)
        return found

    def violations(self, findings: Findings, told: Mapping[bytes, bool]) -> Iterator[str]:
        """Check the survivors, the holders and their pairs. `told` has the outcomes that clients have received."""
        for path, problem in findings.problems.items():
            yield f"SalvageReadsEveryDirectory: {path} is {problem}"
        positions = sorted((each.role, each.gid, each.candidate.position) for each in findings.survivors)
        expected = sorted(
            (each.store.identity.role, each.store.identity.gid, each.position) for each in self._survivors if each.store
        )
        if positions != expected:
            yield f"SurvivorHasNewestLog: selected {positions}, expected {expected}"
        verdicts = {each.txid: each.verdict for each in findings.transactions}
        for txid, verdict in verdicts.items():
            if verdict is Verdict.ABORTED and told.get(txid):
                yield f"DecisionNeverChanges: acknowledged transaction {txid.hex()} is reported as aborted"
        restored: list[dict[bytes, bytes]] = [{} for _ in findings.holdings]
        for number, pair in findings.contents.pairs():
            restored[number][pair.key] = pair.value
        for number, holding in enumerate(findings.holdings):
            copy = self.holders.get(number)
            if holding.gid != (copy.gid if copy else 0) or (not copy and holding.condition is Condition.STALE):
                yield f"HolderIsNewestCopy: shard {number} is {holding}, expected group {copy and copy.gid}"
            elif copy and (unlisted := copy.shard.locks.prepared.keys() - verdicts.keys()):
                yield f"PreparedIsReported: shard {number} has prepared {min(unlisted).hex()}"
            elif restored[number] != (replayed := _decided(copy, verdicts) if copy else {}):
                yield f"ShardEqualsReplay: shard {number} has {restored[number]}, expected {replayed}"
            elif findings.keys[number] != len(replayed):
                yield f"ShardEqualsReplay: {findings.keys[number]} keys reported in shard {number}, of {len(replayed)}"

    def torn(self, findings: Findings, participants: Mapping[bytes, set[int]], probes: Probes) -> Iterator[str]:
        """Check that each transaction that only some of its `participants` restore is listed as partial.

        Outcome rows don't name the other shards. If several shards have one, and no survivor has a vote or a record,
        nothing shows that the transaction is torn.
        """
        verdicts = {each.txid: each.verdict for each in findings.transactions}
        present: dict[bytes, set[int]] = {}
        named = {command.txid for command in self._logged() if isinstance(command, TxnVote)}
        for number, copy in self.holders.items():
            committed = [txid for txid, outcome in copy.outcomes().items() if outcome.committed]
            named |= copy.shard.locks.prepared.keys()
            for txid in committed + [txid for txid in copy.shard.locks.prepared if verdicts.get(txid) in APPLIED]:
                present.setdefault(txid, set()).add(number)
        for txid, shards in present.items():
            absent = participants.get(txid, shards) - shards
            if absent and verdicts.get(txid) is not Verdict.PARTIAL:
                if len(shards) == 1 or txid in named or self._is_recorded(txid):
                    yield f"TornIsReported: transaction {txid.hex()} is in shards {shards}, but not in {absent}"
                probes.hit("salvage: torn transaction without evidence")

    def _logged(self) -> Iterator[Command]:
        for image in self._survivors:
            if image.store is not None and image.store.identity.role == "shardkv":
                yield from image.commands()

    def _is_recorded(self, txid: bytes) -> bool:
        for image in self._survivors:
            if image.store is not None and isinstance(image.machine, CoordinatorMachine):
                record = image.machine.record(image.store.engine, txid)
                if record is not None and record.digest:
                    return True
        return False

    def probe(self, findings: Findings, probes: Probes) -> None:
        verdicts = {each.verdict for each in findings.transactions}
        reached = {
            "frozen holder": any(copy.shard.state == ShardState.EXPORTING for copy in self.holders.values()),
            "two copies of a shard": max(self._whole.values(), default=0) > 1,
            "partial import": self._whole.total() < len(self._copies),
            "missing shard": findings.shards(Condition.MISSING),
            "longer log of an older term": any(
                image.position[1] > newest(images).position[1] for images in self._groups for image in images
            ),
            "uncommitted tail": any(image.has_uncommitted_tail for image in self._survivors),
            "membership change in progress": any(image.membership.plan for image in self._survivors),
            **{f"transaction {verdict}": verdict in verdicts for verdict in Verdict},
        }
        for name, is_reached in reached.items():
            if is_reached:
                probes.hit(f"salvage: {name}")


def _decided(copy: ShardCopy, verdicts: Mapping[bytes, Verdict]) -> dict[bytes, bytes]:
    """Return the pairs of a shard after the reported decisions."""
    values = copy.values()
    for txid, prepared in copy.shard.locks.prepared.items():
        for key, wire in prepared.writes if verdicts[txid] in APPLIED else ():
            if (item := item_from_wire(wire)) is None:
                values.pop(key, None)
            else:
                values[key] = item.value
    return values
