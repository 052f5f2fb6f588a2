"""The demo's four stories. Each step runs the command that it shows, and each claim is checked against the cluster.

A claim must not depend on timing: a slow machine may have more elections, and either outcome of the transaction.
"""

from __future__ import annotations

import asyncio
import time
from asyncio.subprocess import Process
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import TypeVar

from raftkv.cli.exit_codes import ExitCode, LocalFailure, one_line
from raftkv.cli.output.forms import shards_text
from raftkv.cli.tools.demo.sandbox import TIMEOUT_S, Sandbox
from raftkv.cli.tools.demo.stage import Stage
from raftkv.cli.tools.local.cluster import require_state
from raftkv.cli.tools.top.poll import Watch
from raftkv.client.admin.controllers import Controllers
from raftkv.client.admin.status import STATUS_TIMEOUT_S, leader_of, poll_status
from raftkv.client.kv import RaftKV
from raftkv.machines.slots import shard_of
from raftkv.protocol.replies.status import StatusReply

T = TypeVar("T")

USERS = 3000
WRITES_TO_SEE = 50
"""How many increments a story waits for, before and after a failure."""
WRITE_PAUSE_S = 0.01
WRITER = f"until [ -e stop ]; do echo incr counter; sleep {WRITE_PAUSE_S}; done | {{}} >> out &"
TRANSFER = "begin\nput alice 70\nput bob 130\ncommit\n"
TRANSFERRING = f"printf {TRANSFER!r} | {{}}"
ATTEMPTS_MAX = 5
"""How often the transfer is begun. On a slow machine, the coordinator may time out before it is killed."""
_POLL_S = 0.05


async def tell(sandbox: Sandbox, stage: Stage) -> None:
    """Start the cluster, and tell all stories. Raises LocalFailure if one doesn't end as it says, and RaftKVError."""
    steps = Steps(sandbox, stage)
    stage.say("text", "Starting a disposable cluster: 12 processes, each one replica of a Raft group.")
    await steps.run("raftkv local up", is_quiet=True)
    addresses = require_state(sandbox.data_dir).controllers
    async with RaftKV(addresses, timeout_s=TIMEOUT_S) as kv, Controllers(addresses, timeout_s=TIMEOUT_S) as controllers:
        stage.show_cluster(Watch(controllers, addresses, TIMEOUT_S, has_events=True))
        stories = Stories(steps, stage, kv, controllers)
        for number, (title, story) in enumerate(stories.titled(), 1):
            await stage.wait_for_key(f"for story {number} of {len(stories.titled())}")
            stage.say("title", f"{number}. {title}")
            await story()
        stage.say("title", "All four stories ended as told. To type them yourself, see `raftkv manual tutorial`.")
        await stage.wait_for_key("to remove the cluster")


class Steps:
    """Shows commands and runs them."""

    def __init__(self, sandbox: Sandbox, stage: Stage) -> None:
        self._sandbox = sandbox
        self._stage = stage
        self._is_hurrying = False

    async def start(self, command: str, shown: str = "{}") -> Process:
        """Start a command. `shown` has what a user would type around it, to give it the same input."""
        if not self._is_hurrying:
            await self._stage.pause()
        self._stage.say("command", shown.replace("{}", command))
        return await self._sandbox.spawn(command)

    async def run(
        self, command: str, shown: str = "{}", script: str = "", *, is_quiet: bool = False, may_be_partial: bool = False
    ) -> str:
        """Run a command to its end, and return its output, which is shown unless it `is_quiet`."""
        child = await self.start(command, shown)
        output, errors = await child.communicate(script.encode())
        if child.returncode and not (may_be_partial and child.returncode == ExitCode.UNHEALTHY):
            raise LocalFailure(f"demo: `{command}` exited with {child.returncode}: {one_line(errors.decode().strip())}")
        self.show("" if is_quiet else output.decode())
        return output.decode()

    async def run_at_once(self, command: str) -> str:
        """Run a command that races against a daemon's timeout, without the pause for reading."""
        self._is_hurrying = True
        try:
            return await self.run(command)
        finally:
            self._is_hurrying = False

    def show(self, output: str) -> None:
        for line in filter(None, output.splitlines()):
            self._stage.say("output", line)


class Counter:
    """A client that increments `counter` continuously. `values` are its replies, and `longest_s` the slowest one."""

    def __init__(self, child: Process) -> None:
        self.values: list[int] = []
        self.longest_s = 0.0
        self._child = child
        self._is_stopping = False
        self.task = asyncio.get_running_loop().create_task(self._write())

    async def _write(self) -> None:
        child = self._child
        assert child.stdin is not None and child.stdout is not None and child.stderr is not None
        while not self._is_stopping:
            began_s = time.monotonic()
            child.stdin.write(b"incr counter\n")
            reply = await child.stdout.readline()
            if not reply:
                raise LocalFailure(f"demo: a write failed: {one_line((await child.stderr.read()).decode().strip())}")
            self.longest_s = max(self.longest_s, time.monotonic() - began_s) if self.values else 0.0
            self.values.append(int(reply))
            await asyncio.sleep(WRITE_PAUSE_S)
        await child.communicate(b"")

    async def see_writes(self) -> None:
        wanted = len(self.values) + WRITES_TO_SEE
        while len(self.values) < wanted:
            if self.task.done():
                self.task.result()
            await asyncio.sleep(_POLL_S)

    async def stop(self) -> None:
        await self.see_writes()
        self._is_stopping = True
        await self.task


class Stories:
    def __init__(self, steps: Steps, stage: Stage, kv: RaftKV, controllers: Controllers) -> None:
        self._steps = steps
        self._stage = stage
        self._kv = kv
        self._controllers = controllers

    def titled(self) -> list[tuple[str, Callable[[], Awaitable[None]]]]:
        return [
            ("A leader dies under writes", self._leader_dies),
            ("A group joins, and shards move", self._group_joins),
            ("A coordinator dies in the middle of a commit", self._coordinator_dies),
            ("A wrong deletion, and its undo", self._deletion_is_undone),
        ]

    async def _leader_dies(self) -> None:
        run, gid = self._steps.run, await self._owner("counter")
        async with self._counting() as counter:
            await run("raftkv-kv where counter")
            dead = _replica_in(await run(f"raftkv local kill {gid}/leader"))
            await counter.see_writes()
            leader = f"{gid}/{(await _until(lambda: self._leader(gid), 'an election'))['replica']}"
            self._check(leader != dead, f"{leader} took over; the slowest write took {counter.longest_s:.1f} s")
            await run(f"raftkv local start {dead}")

    async def _group_joins(self) -> None:
        run = self._steps.run
        script = "".join(f"put {key} {value}\n" for key, value in _users().items())
        shown = f"seq {USERS} | sed 's/.*/put user:& &/' | {{}} > /dev/null"
        await run("raftkv-kv --pipeline 64", shown, script, is_quiet=True)
        before = await self._owner("counter")
        async with self._counting():
            await run("raftkv local up --groups 3", is_quiet=True)
            await run("raftkv-kv where counter")
            shards = (await self._controllers.query()).shards_of(3)
            await _until(lambda: self._serving(3, shards), "group 3 to serve its shards")
            has_moved = await self._owner("counter") == 3
            self._check(has_moved, f"group 3 serves {shards_text(shards)}, and took the counter from group {before}")
        await self._check_users("still have their values")

    async def _coordinator_dies(self) -> None:
        run, say = self._steps.run, self._stage.say
        await run("raftkv-kv put alice 100")
        await run("raftkv-kv put bob 100")
        await run("raftkv-kv where alice bob")
        alice, bob = await self._owner("alice"), await self._owner("bob")
        frozen = " ".join(f"{bob}/{replica}" for replica in range(3))
        say("text", "Alice pays Bob 30. Bob's group is frozen, so only Alice's can vote.")
        client, dead = await self._interrupt_transfer(alice, frozen)
        say("text", "The new coordinator leader can't know Bob's vote, so it waits for his group.")
        await run(f"raftkv local resume {frozen}", is_quiet=True)
        output, errors = await client.communicate()
        self._steps.show(errors.decode() or "OK")
        outcome = str(await self._kv.txn_status(_txid_in(output)))
        is_told = client.returncode == {"committed": ExitCode.DONE, "aborted": ExitCode.CONFLICT}.get(outcome)
        self._check(is_told, f"the transfer is {outcome}, and the client was told so")
        await run(f"raftkv local start {dead}")
        events = await run("raftkv-ctl events", "{} | grep recovered", is_quiet=True, may_be_partial=True)
        self._steps.show("\n".join(line for line in events.splitlines() if "recovered" in line))
        if outcome == "aborted":
            await self._check_balances(100, 100)
            say("text", "An aborted transaction is safe to run again.")
            await run("raftkv-kv", TRANSFERRING, TRANSFER, is_quiet=True)
        await self._check_balances(70, 130)

    async def _interrupt_transfer(self, gid: int, frozen: str) -> tuple[Process, str]:
        """Pause the replicas `frozen`, begin the transfer, and kill the coordinators' leader once `gid` has voted.

        Return the waiting client, and the dead replica. Each attempt pauses anew, because a leader that has noticed
        that a group is down asks no group for a vote.
        """
        run = self._steps.run

        async def has_voted() -> bool:
            return bool((await _until(lambda: self._leader(gid), f"a leader of group {gid}")).get("prepared"))

        for _ in range(ATTEMPTS_MAX):
            await run(f"raftkv local pause {frozen}", is_quiet=True)
            client = await self._steps.start("raftkv-kv", f"{TRANSFERRING} &")
            assert client.stdin is not None
            client.stdin.write(TRANSFER.encode())
            client.stdin.close()
            while client.returncode is None and not await has_voted():  # noqa: ASYNC110 - the client has a timeout
                await asyncio.sleep(_POLL_S)
            dead = _replica_in(await self._steps.run_at_once("raftkv local kill coordinator/leader"))
            await _until(lambda: self._leader(None), "an election")
            await run("raftkv-ctl txns", may_be_partial=True)
            if client.returncode is None and await has_voted():
                self._stage.say("checked", "Alice's key is locked, and the client is still waiting")
                return client, dead
            self._stage.say("text", "The coordinator timed out and aborted before it was killed. Once more:")
            await run(f"raftkv local start {dead}")
            await run(f"raftkv local resume {frozen}", is_quiet=True)
            output, _ = await client.communicate()
            await self._kv.resolve_txn(_txid_in(output))
            # This undoes a transfer that has committed meanwhile, and waits until the leader reaches both groups.
            await self._kv.commit_if({}, {"alice": "100", "bob": "100"})
        raise LocalFailure("demo: the coordinator always aborted the transfer before it could be killed")

    async def _deletion_is_undone(self) -> None:
        run = self._steps.run
        await run("raftkv-ctl retain user: 1h")
        self._stage.say("text", "Only the key user:1 should be deleted, but --prefix matches many more.")
        await run("raftkv-kv delete --prefix user:1 --yes", is_quiet=True)
        left = int(await run("raftkv-kv count user:"))
        self._check(left < USERS - 1, f"{USERS - left:,} users are gone")
        await run("raftkv-kv changes user: --limit 3")
        rules = await run("raftkv-ctl retain")
        await run(f"raftkv-kv undo --prefix user: --since {rules.split()[-1]} --yes")
        await self._check_users("have their values again")

    # ---- checks

    async def _check_users(self, claim: str) -> None:
        found = {key.decode(): value.text async for key, value in self._kv.scan("user:")}
        self._check(found == _users(), f"all {USERS:,} users {claim}")

    @asynccontextmanager
    async def _counting(self) -> AsyncIterator[Counter]:
        """Increment the counter during the block, and then check that each acknowledged increment counted once."""
        first = await self._counter() + 1
        counter = Counter(await self._steps.start("raftkv-kv", WRITER))
        try:
            await counter.see_writes()
            yield counter
            await counter.stop()
        finally:
            counter.task.cancel()
        await self._steps.run("raftkv-kv get counter", "touch stop; wait; rm stop; {}")
        is_exact = counter.values == list(range(first, await self._counter() + 1))
        self._check(is_exact, f"all {len(counter.values):,} acknowledged increments were applied exactly once")

    async def _check_balances(self, alice: int, bob: int) -> None:
        for line in (await self._steps.run("raftkv-kv get alice bob", is_quiet=True)).splitlines():
            self._steps.show("{:<5}  {}".format(*line.split()))  # as on a terminal
        found = [value and value.text for value in (await self._kv.get_many(["alice", "bob"])).values()]
        self._check(found == [str(alice), str(bob)], f"the money adds up: {alice} + {bob} = {alice + bob}")

    def _check(self, holds: bool, claim: str) -> None:
        if not holds:
            raise LocalFailure(f"demo: this check failed: {claim}; please report it as a bug")
        self._stage.say("checked", claim)

    async def _counter(self) -> int:
        found = await self._kv.get("counter")
        return 0 if found is None else int(found.value)

    async def _owner(self, key: str) -> int:
        shard_map = await self._controllers.query()
        return shard_map.owner(shard_of(key.encode(), shard_map.shards))

    async def _serving(self, gid: int, shards: Sequence[int]) -> StatusReply | None:
        """Return the status of a group's leader if that serves all these shards."""
        leader = await self._leader(gid)
        return leader if leader and all(dict(leader["shards"]).get(each) == "serving" for each in shards) else None

    async def _leader(self, gid: int | None) -> StatusReply | None:
        """Return the status of a group's leader, or for None of the coordinators' leader."""
        groups = await self._controllers.coordinators() if gid is None else (await self._controllers.query()).groups
        addresses = groups[gid or min(groups)]
        return leader_of(await poll_status(self._controllers, addresses, STATUS_TIMEOUT_S))


def _users() -> dict[str, str]:
    return {f"user:{number}": str(number) for number in range(1, USERS + 1)}


def _txid_in(output: bytes) -> bytes:
    """Return the transaction's ID in the output of the transfer."""
    _, txid, *_ = output.decode().split()
    return bytes.fromhex(txid)


def _replica_in(killed: str) -> str:
    """Return the replica in the output of `raftkv local kill`."""
    _, replica, *_ = killed.split()
    return replica


async def _until(find: Callable[[], Awaitable[T | None]], what: str) -> T:
    deadline_s = time.monotonic() + TIMEOUT_S
    while (found := await find()) is None:
        if time.monotonic() > deadline_s:
            raise LocalFailure(f"demo: waited {TIMEOUT_S} s for {what}", ExitCode.UNAVAILABLE)
        await asyncio.sleep(_POLL_S)
    return found
