"""Compares the replicas of each group online: all copy their state during one write barrier, and hash their copies.

A replica without a digest is reported as unverified. It must never count as equal.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from enum import StrEnum
from functools import partial
from typing import NamedTuple

from raftkv.backup.instant import REST_S_MIN, TRIES_MAX, look_at
from raftkv.backup.requests import BackupClient
from raftkv.client.admin.members import POLLS_MAX, Group, View, groups_of
from raftkv.client.admin.past_owners import look_back
from raftkv.client.admin.status import SEE_NODES
from raftkv.client.rpc.cluster import bad_reply
from raftkv.client.tasks import gather_ordered
from raftkv.machines.sections import section_name
from raftkv.protocol.errors import Denied, NotAuthenticated, RaftKVError, Unavailable
from raftkv.protocol.requests.backups import (
    BackupDigest,
    BackupDrop,
    BackupGoOn,
    BackupPrepare,
    DigestState,
    SetWriteBarrier,
)
from raftkv.storage.inspection import Section, decode_sections

STALL_S = 120.0
"""A replica that reports no progress for this long is unverified."""
NAMED_SECTIONS_MAX = 5


class Verdict(StrEnum):
    OK = "ok"
    DIFFERS = "differs"
    DAMAGED = "damaged"
    UNVERIFIED = "unverified"


class Finding(NamedTuple):
    """The verdict on one replica. Its `name` is GROUP/ID, and the ID is `?` if no replica of the group responds."""

    name: str
    address: str
    verdict: Verdict = Verdict.UNVERIFIED
    reason: str = ""
    rows: int | None = None


Digest = frozenset[Section]
_REPLACE = "replace this replica"
_REBUILD = "rebuild this replica, as `raftkv manual nodes` describes"


async def verify(client: BackupClient, show: Callable[[Group, int], None] = lambda *_: None) -> list[Finding]:
    """Return a finding for every replica of the cluster. `show` gets the current group, and the bytes read there.

    Raise RaftKVError if no controller responds, or if the client is refused.
    """
    findings = []
    for group in [*await groups_of(client, client.addresses), *await _departing_groups(client)]:
        findings += await _verify_group(client, group, partial(show, group))
    return findings


async def _departing_groups(client: BackupClient) -> list[Group]:
    """Return the groups that have left the shard map, and respond that they still hold shards."""
    latest = await client.query()
    addresses = (await look_back(client, latest, range(latest.shards))).addresses | await client.moved_away()
    left = [Group(str(gid), "shardkv", gid, at) for gid, at in sorted(addresses.items()) if gid not in latest.groups]
    views = await gather_ordered([look_at(client, group, POLLS_MAX) for group in left], len(left))
    return [
        group
        for group, view in zip(left, views, strict=True)
        if any(answer["shards"] for answer in view.answers.values())
    ]


async def _verify_group(client: BackupClient, group: Group, show: Callable[[int], None]) -> list[Finding]:
    for number in range(1, TRIES_MAX + 1):
        show(0)
        attempt = _Attempt(client, group, await look_at(client, group, POLLS_MAX), show, is_last=number == TRIES_MAX)
        try:
            await attempt.run()
            break
        except (Denied, NotAuthenticated):
            raise
        except RaftKVError as error:
            attempt.fail_pending(str(error))
        finally:
            await attempt.drop_copies()
        if number < TRIES_MAX:
            await asyncio.sleep(REST_S_MIN * number)
    return attempt.findings()


class _Attempt:
    """One write barrier in one group. The failure of any replica aborts the attempt, unless it `is_last`."""

    def __init__(
        self, client: BackupClient, group: Group, view: View, show: Callable[[int], None], *, is_last: bool
    ) -> None:
        self._client = client
        self._leader = view.leader_address
        self._is_managed = view.is_managed
        self._show = show
        self._is_last = is_last
        self._number = client.number_above(max((each["halt"] for each in view.answers.values()), default=0))
        replicas = _replicas(group, view)
        self._failed = [replica for replica in replicas if replica.reason]
        self._pending = [replica for replica in replicas if not replica.reason]
        self._read_bytes = {replica.address: 0 for replica in self._pending}
        self._digests: dict[Finding, Digest] = {}

    async def run(self) -> None:
        if not self._pending:
            return
        if self._leader is None:
            raise Unavailable("its group has no leader")
        await self._for_each(self._prepare)
        try:
            if await self._client.backup(self._leader, SetWriteBarrier(self._number)) != [0, True]:
                raise Unavailable("a backup holds the write barrier of its group")
        finally:
            await self._client.tell([self._leader], BackupGoOn(self._number))
        await self._for_each(self._digest)

    def fail_pending(self, reason: str) -> None:
        for replica in list(self._pending):
            self._fail(replica, Verdict.UNVERIFIED, reason)

    async def drop_copies(self) -> None:
        await self._client.tell(list(self._read_bytes), BackupDrop(self._number))

    def findings(self) -> list[Finding]:
        compared = compare(self._digests, self._is_managed)
        if len(compared) == 1 and self._failed:
            reason = "its files are intact, but no other replica could be compared with it"
            compared = [compared[0]._replace(verdict=Verdict.UNVERIFIED, reason=reason)]
        return sorted([*compared, *self._failed], key=lambda each: (len(each.name), each.name))

    def _fail(self, replica: Finding, verdict: Verdict, reason: str) -> None:
        self._pending.remove(replica)
        self._failed.append(replica._replace(verdict=verdict, reason=reason))

    async def _for_each(self, step: Callable[[Finding], Awaitable[None]]) -> None:
        async def one(replica: Finding) -> None:
            try:
                await step(replica)
            except RaftKVError as error:
                if not self._is_last:
                    raise
                self._fail(replica, Verdict.UNVERIFIED, str(error))

        await gather_ordered([one(replica) for replica in self._pending], len(self._pending))

    async def _prepare(self, replica: Finding) -> None:
        await self._client.backup(replica.address, BackupPrepare(self._number))

    async def _digest(self, replica: Finding) -> None:
        loop, address = asyncio.get_running_loop(), replica.address
        progress_s = loop.time()
        while replica in self._pending:
            match await self._client.backup(address, BackupDigest(self._number)):
                case [DigestState.DONE, bytes(encoded), *_]:
                    self._digests[replica] = frozenset(decode_sections(encoded))
                    self._pending.remove(replica)
                case [DigestState.DAMAGED, str(file), *_]:
                    self._fail(replica, Verdict.DAMAGED, _damage_text(file, self._is_managed))
                case [DigestState.READING, int(read_bytes), *_]:
                    if read_bytes > self._read_bytes[address]:
                        self._read_bytes[address], progress_s = read_bytes, loop.time()
                        self._show(sum(self._read_bytes.values()))
                    elif loop.time() - progress_s > STALL_S:
                        self._fail(replica, Verdict.UNVERIFIED, f"no progress for {STALL_S:g} s; check its disk")
                case _:
                    raise bad_reply("a digest request")


def _replicas(group: Group, view: View) -> list[Finding]:
    """Return the members of a group, with a reason for each that can't take part."""
    if view.members is None:
        return [Finding(f"{group.name}/?", address, reason="it does not respond") for address in group.addresses]
    replicas = []
    for member in view.members.members:
        answer = view.answer_of(member)
        address = next((at for at, each in view.answers.items() if each is answer), member.address)
        verdict, reason = Verdict.UNVERIFIED, ""
        if answer is None:
            advice = f"; {SEE_NODES}" if view.is_managed else ""
            reason = str(view.refusals.get(address, f"it does not respond, or has no data{advice}"))
        elif not member.votes or member != view.members.at(member.replica_id)[-1]:
            reason = "a membership change is in progress; retry when it is complete"
        elif answer["damaged"]:
            verdict, reason = Verdict.DAMAGED, _damage_text(answer["damaged"], view.is_managed)
        replicas.append(Finding(f"{group.name}/{member.replica_id}", address, verdict, reason))
    return replicas


def _damage_text(file: str, is_managed: bool) -> str:
    return f"{file} is damaged; {SEE_NODES if is_managed else _REPLACE}"


def compare(digests: Mapping[Finding, Digest], is_managed: bool = False) -> list[Finding]:
    """Judge each replica by the digest that more than half of them have. Without such a digest, all differ."""
    counts = Counter(digests.values())
    agreed = next((digest for digest, count in counts.items() if 2 * count > len(digests)), None)
    findings = []
    for replica, digest in digests.items():
        if digest == agreed:
            verdict, reason = Verdict.OK, ""
        elif agreed is not None:
            verdict = Verdict.DIFFERS
            reason = (
                f"it differs from the majority in {_named(digest ^ agreed)}; {_REBUILD if is_managed else _REPLACE}"
            )
        else:
            disputed = frozenset.union(*counts) - frozenset.intersection(*counts)
            verdict, reason = Verdict.DIFFERS, f"no majority agrees on {_named(disputed)}; keep its data directory"
        findings.append(replica._replace(verdict=verdict, reason=reason, rows=sum(each.rows for each in digest)))
    return findings


def _named(sections: Digest) -> str:
    names = list(dict.fromkeys(section_name(section.prefix) for section in sorted(sections)))
    more = len(names) - NAMED_SECTIONS_MAX
    return ", ".join(names[:NAMED_SECTIONS_MAX]) + (f" and {more} more" if more > 0 else "")
