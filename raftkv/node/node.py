"""A node: runs the daemons that the controllers assign to it, and reports their state every second.

One task reports, and another tends the children, so that neither an unreachable controller nor a slow disk delays the
other. Bad orders are ignored and never fatal: they would reach every machine at once. Time and sockets come from the
running loop, files from the `Disk` and processes from `Launch`, so the simulator runs the same code.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from raftkv.daemons.process.certificate_watch import follow_files, followed_files
from raftkv.daemons.process.fatal import Unsafe
from raftkv.daemons.remote.group_calls import GroupCalls
from raftkv.daemons.server.access.exposure import Guard
from raftkv.daemons.tasks import Tasks
from raftkv.machines.nodes.operations import check_creation
from raftkv.machines.nodes.permits import PERMIT_S
from raftkv.machines.placement import canonical
from raftkv.machines.rules import is_address
from raftkv.machines.shard_map import ShardMap
from raftkv.node import seeds
from raftkv.node.children import KILL_AFTER_S, Child, Launch
from raftkv.node.directory import NodeDirectory, NodeFile, Recorded, WrongDirectory
from raftkv.node.front import Front, listen_reason
from raftkv.node.options import NodeOptions
from raftkv.node.redis_port import RedisPort
from raftkv.node.redis_proxy import RedisProxy
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.credentials import BY_KEY, NONCE_BYTES, ClusterKey
from raftkv.protocol.errors import BadRequest, Malformed, RaftKVError, Unavailable
from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.messages import Hello
from raftkv.protocol.node_records import (
    CONTROLLER,
    CONTROLLER_SLOT,
    CONTROLLERS,
    COORDINATOR,
    SHARDKV,
    SLOTS_MAX,
    Assignment,
    AssignmentState,
    Node,
    NodeState,
    slot_address,
)
from raftkv.protocol.replies.config import decode_config_reply
from raftkv.protocol.replies.nodes import DECOMMISSIONED, DECOMMISSIONED_EMPTY, Description, Duties, Orders, Report
from raftkv.protocol.requests.base import Request
from raftkv.protocol.requests.cluster import GetConfig
from raftkv.protocol.requests.nodes import NodeReport, StartController
from raftkv.protocol.transport.strangers import Strangers
from raftkv.protocol.typed import decode, encodable
from raftkv.raft.membership import NOBODY
from raftkv.storage.disk import Disk

log = logging.getLogger("raftkv.daemons.node")

INTERVAL_S: Final = 1.0
BUSY_INTERVAL_S: Final = 0.25
BUSY_S: Final = 5.0
"""For this long after new orders the node reports more often, so that the next step of a move follows sooner."""
MEASURE_S: Final = 10.0
DIAGNOSE_S: Final = 5.0
"""After this long without contact, and as often from then on, the node looks for the cause."""
INTRODUCTION_S_MAX: Final = 2.0
STALL_S: Final = 30.0
"""A disk that takes longer for one step of supervision is reported as stalled."""
KEPT_LISTED_MAX: Final = 16
POLL_S: Final = 0.05


class _ProvenKey(ClusterKey):
    """Orders start and delete replicas, so their sender must prove the key whatever the authentication mode is.

    The exception is `--tls-mode accept`: the controllers' leader may not have restarted with the key yet.
    """

    def __init__(self, key: ClusterKey, entropy: Callable[[int], bytes], tls_mode: str) -> None:
        super().__init__(key.keys, key.reloader)
        self._entropy = entropy
        self._tls_mode = tls_mode

    @property
    def demands_proof(self) -> bool:
        return self._tls_mode != "accept"

    def to_wire(self) -> list[object]:
        return [BY_KEY, self._entropy(NONCE_BYTES), -1]


class NodeDaemon:
    """`fatal(text)` ends the process. The constructor reads the directory, and raises StorageError or OSError."""

    def __init__(
        self,
        options: NodeOptions,
        disk: Disk,
        launch: Launch,
        fatal: Callable[[str], None],
        strangers: Strangers | None = None,
    ) -> None:
        self.options = options
        self.directory = NodeDirectory(disk, options.shared.data_dir)
        self.file = self.directory.read(options.address)
        """What is durable."""
        self.children: dict[int, Child] = {}
        self.free_bytes = 0
        self.kept: tuple[str, ...] = ()
        self.contact_s: float | None = None
        """When the controllers last answered, in loop time."""
        self.contact_problem = "it has not reached the controllers yet"
        self._write_problem = self._front_problem = self._bind_problem = self._cluster_problem = ""
        self._delete_problems: dict[int, str] = {}
        self._disk_since_s: float | None = None
        """Set while supervision may be waiting for the disk."""
        self._is_removed = self.file.state is NodeState.REMOVED
        self._is_empty = False
        """Whether it is decommissioned, and has deleted all data since."""
        self._launch = launch
        self._fatal = fatal
        self._guard = Guard(options.name, options.shared, fatal)
        self._loop = asyncio.get_running_loop()
        self._boot = disk.entropy(8)
        self._tasks = Tasks(self._task_crashed)
        key = options.shared.cluster_key
        self._key = None if key is None else _ProvenKey(key, disk.entropy, options.shared.tls_mode)
        self._calls = GroupCalls(self._hello, CONTROLLER, ssl=options.shared.client_ssl)
        self._front = Front(options, self._tasks, disk.entropy, self._serve_init, strangers)
        self._redis: RedisPort | None = None
        if options.shared.redis_listen is not None:
            rng = random.Random(self._boot)
            proxy = RedisProxy(options, self._hello, self._find_daemons, self._tasks, rng, strangers)
            self._redis = RedisPort(options.shared.redis_listen, proxy, lambda: self.all_children, self._tasks)
        self._orders: Orders | None = None
        self._wake = asyncio.Event()
        self._has_reported = asyncio.Event()
        self._writing = asyncio.Lock()
        self._released: list[Child] = []
        """Children that are no longer assigned, until they have exited."""
        self._busy_until_s = self._measure_s = 0.0
        self._drained_until_s = float("-inf")
        self._warned: dict[str, str] = {}

    @property
    def node(self) -> Node:
        return Node(self.file.id, self.options.address, self.options.shared.zone or "", self.file.state)

    async def start(self) -> None:
        """Raise StorageError or OSError if the directory or the address can't be used. Nothing has changed then."""
        options, directory = self.options, self.directory
        found = await seeds.probe(options, self._key, (*options.join, *self.file.controllers, *self.file.nodes))
        if (problem := seeds.mismatch(found, options.join, self.file, directory.path)) is not None:
            raise WrongDirectory(problem)
        self._front.cluster_id = self.file.cluster_id
        if not self.file.is_unused:
            directory.lock()
            self.file = directory.read(options.address)
            await self._wait_for_orphans()
        await self._front.listen()
        if self.file.is_unused:
            directory.lock()
            self.file = directory.read(options.address)
            await directory.write(self.file)
        for seed in found:
            if self.file.cluster_id and seed.cluster_id not in (b"", self.file.cluster_id):
                log.warning("%s: %s belongs to another cluster; ignoring it", options.name, seed.address)
        self._adopt(self.file)
        self.free_bytes = directory.free_bytes()
        self._tasks.start(self._supervise(), "supervise")
        self._tasks.start(self._keep_reporting(), "report")
        self._tasks.start(self._check_binding(), "check binding")
        if followed_files(options.shared):
            self._tasks.start(follow_files(options.name, options.shared), "follow files")
        if self._redis is not None:
            self._tasks.start(self._redis.run(), "redis port")

    async def _check_binding(self) -> None:
        self._bind_problem = await seeds.misbound(self.options) or ""

    async def introduce(self) -> None:
        """Wait briefly for the first report, so that an operator's next command can count on this node."""
        with suppress(TimeoutError):
            async with asyncio.timeout(INTRODUCTION_S_MAX):
                await self._has_reported.wait()

    async def _wait_for_orphans(self) -> None:
        """The children of a node that was killed shut down by themselves."""
        deadline_s = self._loop.time() + KILL_AFTER_S
        for each in self.file.replicas:
            while self.directory.is_locked(each.assignment) and self._loop.time() < deadline_s:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)

    async def stop(self) -> None:
        """Stop all daemons gracefully, and wait until they have exited."""
        await self._tasks.cancel_all()
        self._front.close()
        self._calls.close()
        while running := [child for child in self.all_children if child.process is not None]:
            for child in running:
                child.stop(self._loop.time())
            await asyncio.sleep(POLL_S)
        if self.file.replicas != self._recorded():
            await self._write(self.file._replace(replicas=self._recorded()))

    @property
    def all_children(self) -> list[Child]:
        return [*self.children.values(), *self._released]

    def problems(self) -> list[str]:
        """Return why the node isn't ready; nothing if all its voters are, and it serves all its addresses."""
        if self._is_removed:
            return [DECOMMISSIONED_EMPTY if self._is_empty else DECOMMISSIONED]
        redis = "" if self._redis is None else self._redis.problem
        own = self.contact_problem, self._cluster_problem, self.disk_problem, self._front_problem, redis
        found = [problem for problem in own if problem]
        for child in self.children.values():
            report = child.report()
            problem = (report.problem or "it is starting") if report.status is None else report.status.problem
            if problem is not None and child.assignment.state is AssignmentState.ACTIVE:
                found.append(f"{child.assignment}: {problem}")
        return found

    def serving_problem(self) -> str:
        """Return why a load balancer should send no clients here; empty if it may.

        The failure of one group, even of the controllers, is no reason: all nodes would lose their clients at once.
        """
        if self._is_removed:
            return DECOMMISSIONED
        if self.file.state is NodeState.LEAVING:
            return "it is being decommissioned"
        if self._loop.time() < self._drained_until_s:
            return "it is drained"
        return (
            (self.contact_problem if self._is_isolated() else "")
            or self._front_problem
            or ("" if self._redis is None else self._redis.problem)
        )

    def _is_isolated(self) -> bool:
        """Whether the node reaches no shardkv leader, neither through a daemon of its own nor by forwarding."""
        statuses = (each.report().status for each in self.children.values() if each.assignment.group.role == SHARDKV)
        has_leader = any(status is not None and status.follows != NOBODY for status in statuses)
        return not has_leader and not (self._redis is not None and self._redis.is_forwarding)

    @property
    def disk_problem(self) -> str:
        if self._disk_since_s is not None and self._loop.time() - self._disk_since_s >= STALL_S:
            return f"the disk of {self.directory.path} has not responded for {STALL_S:g} s"
        return self._write_problem or next(iter(self._delete_problems.values()), "")

    def _warnings(self) -> tuple[str, ...]:
        redis = self._redis.problem if self._redis is not None and self._redis.is_lasting else ""
        topics = {"front": self._front_problem, "binding": self._bind_problem, "redis": redis}
        for topic, text in topics.items():
            if text:
                self._warn(topic, text)
            else:
                self._warned.pop(topic, None)
        return tuple(encodable(text) for text in topics.values() if text)

    # ---- reports

    def _hello(self) -> Hello:
        return Hello(cluster_id=self.file.cluster_id, address=self.options.address, credentials=self._key)

    def _interval_s(self) -> float:
        return BUSY_INTERVAL_S if self._loop.time() < self._busy_until_s else INTERVAL_S

    def _report(self) -> Report:
        return Report(
            self.node,
            self._boot,
            self.file.revision,
            PRESENT.name,
            PRESENT.highest,
            self.options.is_seed,
            self.free_bytes,
            tuple(child.report() for child in self.children.values()),
            tuple(map(encodable, self.kept)),
            encodable(self.disk_problem),
            self._warnings(),
            self.options.replicas_max,
            self.options.replaces_previous,
            self._guard.hazards(),
        )

    async def _ask_controllers(self, request: Request) -> object:
        addresses = tuple(dict.fromkeys((*self.file.controllers, *self.options.join, *self.file.nodes)))
        return await self._calls.ask(CONTROLLERS.gid, addresses, request)

    async def _find_daemons(self) -> list[str]:
        if not self.file.cluster_id or self._is_removed:
            return []
        reply = decode_config_reply(await self._ask_controllers(GetConfig(-1, -1, 0)))
        try:
            return [address for group in ShardMap.decode(reply.encoded_map).groups.values() for address in group]
        except ValueError as error:
            raise Malformed(str(error)) from None

    async def _keep_reporting(self) -> None:
        diagnose_s = self._loop.time() + DIAGNOSE_S
        while True:
            try:
                self._on_orders(decode(Orders, await self._ask_controllers(NodeReport(self._report()))))
                diagnose_s = self._loop.time() + DIAGNOSE_S
            except (RaftKVError, OSError) as error:
                if self._loop.time() >= diagnose_s:
                    await self._diagnose(error)
                    diagnose_s = self._loop.time() + DIAGNOSE_S
            self._has_reported.set()
            await asyncio.sleep(self._interval_s())

    def _on_orders(self, orders: Orders) -> None:
        if len(orders.cluster_id) != ID_BYTES or self.file.cluster_id not in (b"", orders.cluster_id):
            raise Malformed(f"{orders.leader} sent orders of another cluster")
        self._guard.check(orders.cluster_version, orders.is_auth_on)
        if orders.duties is not None:
            _check_duties(orders.duties, self.file)
            self._orders = orders
            self._is_removed |= orders.duties.state is NodeState.REMOVED  # even if the disk can't record it
            self._wake.set()
        if self._warned.pop("contact", None):
            log.info("%s: the controllers are responding", self.options.name)
        self.contact_s, self.contact_problem = self._loop.time(), ""
        self._cluster_problem = orders.problem
        # The permit also ends if the controllers fail before they can say so.
        self._drained_until_s = self.contact_s + PERMIT_S if orders.is_drained else float("-inf")
        self._front.heard_from(orders.leader)

    async def _diagnose(self, error: Exception) -> None:
        if not self.file.cluster_id and self.file.replicas:
            self.contact_problem = "waiting for `raftkv-ctl init` to finish; run it again if it was interrupted"
            self._warn("contact", self.contact_problem, logging.INFO)
            return
        found = seeds.problems(await seeds.probe(self.options, self._key, self.options.join), self.file.cluster_id)
        self.contact_problem = f"no contact with the controllers: {error}"
        is_explained = isinstance(error, Unavailable) and "can't be asked" in str(error)  # the key or TLS
        if found and not is_explained:
            self.contact_problem += f"; check --join: {'; '.join(found)}"
        self._warn("contact", self.contact_problem)

    def _warn(self, topic: str, text: str, level: int = logging.WARNING) -> None:
        if self._warned.get(topic) != text:
            self._warned[topic] = text
            log.log(level, "%s: %s", self.options.name, text)

    # ---- supervision

    async def _supervise(self) -> None:
        while True:
            self._wake.clear()
            self._disk_since_s = self._loop.time()
            async with self._writing:
                await self._record()
            await self._tend()
            await self._measure()
            self._disk_since_s = None
            with suppress(TimeoutError):
                async with asyncio.timeout(self._interval_s()):
                    await self._wake.wait()

    def _recorded(self) -> tuple[Recorded, ...]:
        return tuple(child.recorded for child in self.children.values())

    async def _record(self) -> None:
        """Make new orders, store IDs and verdicts durable, and only then follow the orders."""
        orders, self._orders = self._orders, None
        file = self.file._replace(replicas=self._recorded())
        if orders is not None and orders.duties is not None and orders.duties.revision > file.revision:
            file = _after(file, orders.cluster_id, orders.duties)
        if file == self.file and not self._write_problem:
            return
        if await self._write(file):
            self._adopt(file)
            return
        for each in file.replicas:  # a deletion needs no record, and may free the space that is lacking
            child = self.children.get(each.assignment.id)
            if child is not None and not each.assignment.is_live and not child.assignment.is_live:
                child.recorded = each

    async def _write(self, file: NodeFile) -> bool:
        try:
            await self.directory.write(file)
        except OSError as error:
            self._write_problem = f"it can't write to {self.directory.path}: {error.strerror or error}"
            self._warn("disk", self._write_problem)
            return False
        self._write_problem = ""
        self._warned.pop("disk", None)
        return True

    def _adopt(self, file: NodeFile) -> None:
        name, before, self.file = self.options.name, self.file, file
        if file.cluster_id != before.cluster_id:
            log.info("%s: joined cluster %s", name, file.cluster_id.hex())
            self._front.cluster_id = file.cluster_id
        if [each.assignment for each in file.replicas] != [each.assignment for each in before.replicas]:
            self._busy_until_s = self._loop.time() + BUSY_S
        former, self.children = self.children, {}
        for each in file.replicas:
            is_known = each.assignment.id in former
            child = former.pop(each.assignment.id) if is_known else Child(each, self.directory)
            self.children[each.assignment.id], child.recorded = child, each
        for child in former.values():
            log.warning("%s: %s is no longer assigned; keeping %s", name, child.assignment, child.assignment.directory)
            self._released.append(child)

    async def _tend(self) -> None:
        now_s = self._loop.time()
        if self._is_removed:
            self._warn("state", "it is decommissioned; stop it, or start it with an empty --data-dir to add it again")
            if self._redis is not None:
                self._redis.is_decommissioned = True
        for child in self._released:
            child.stop(now_s)
        self._released = [child for child in self._released if child.process is not None]
        newest = {child.assignment.slot: child for child in self.children.values() if child.assignment.is_live}
        for child in list(self.children.values()):
            assignment = child.assignment
            is_wanted = newest.get(assignment.slot) is child and not self._is_removed
            is_due = child.tend(now_s, is_wanted=is_wanted)
            if child.hazard:
                self._fatal(Unsafe(f"{self.options.name}: {child.hazard}"))
            if is_due and self._is_free(assignment.slot):
                if assignment.slot == CONTROLLER_SLOT:
                    self._front.close()
                file = self.file
                options = partial(self.options.of_daemon, assignment, file.cluster_id, file.controllers, file.shards)
                child.start(self._launch, options, now_s)
        self._front_problem = await self._listen() if self._is_free(CONTROLLER_SLOT) else ""
        self._delete_problems = {key: text for key, text in self._delete_problems.items() if key in self.children}
        for child in list(self.children.values()):
            if child.assignment.state is AssignmentState.DELETING and child.is_stopped:
                await self._delete(child)

    async def _listen(self) -> str:
        try:
            await self._front.listen()
        except OSError as error:
            return f"it can't listen on {self.options.shared.listen}: {listen_reason(error)}"
        return ""

    def _is_free(self, slot: int) -> bool:
        return not any(child.process is not None and child.assignment.slot == slot for child in self.all_children)

    async def _delete(self, child: Child) -> None:
        assignment = child.assignment
        try:
            await self.directory.delete(child.recorded)
        except OSError as error:
            self._delete_problems[assignment.id] = f"it can't delete {assignment.directory}: {error.strerror or error}"
            self._warn(assignment.directory, self._delete_problems[assignment.id])
            return
        action = "kept the directory of" if child.recorded.verdict else "deleted"
        log.info("%s: %s the retired %s, %s", self.options.name, action, assignment, assignment.directory)
        del self.children[assignment.id]
        self._warned.pop(assignment.directory, None)
        self._measure_s = 0.0

    async def _measure(self) -> None:
        with suppress(OSError):
            self.free_bytes = self.directory.free_bytes()
            self._is_empty = self._is_removed and not self.directory.unknown(())
            if self._loop.time() >= self._measure_s:
                self._measure_s = self._loop.time() + MEASURE_S
                self.kept = tuple(self.directory.unknown(self._recorded())[:KEPT_LISTED_MAX])
                for child in list(self.children.values()):
                    child.size_bytes = await self.directory.size_bytes(child.assignment)

    # ---- init

    async def _serve_init(self, request: Request) -> Description | None:
        if not self.file.cluster_id and (problem := self._guard.creation_problem()):
            raise BadRequest(problem)  # also for DESCRIBE, so that `init` starts no controller on another node
        if not isinstance(request, StartController):
            return self._description()
        creation = request.creation
        check_creation(creation)
        async with self._writing:
            known = self._description()
            identity = self.file.id, canonical(known.node.address)
            own = [each for each in creation.controllers if (each.node, canonical(each.address)) == identity]
            if known.is_initialized or known.foreign:
                raise BadRequest(f"{self.options.name} knows of an existing cluster")
            if not own or known.controllers not in ((), tuple(each.address for each in creation.controllers)):
                raise BadRequest(f"{self.options.name} has changed since `init` examined it; run the command again")
            if not known.controllers:
                file = self.file._replace(shards=creation.shards, replicas=(Recorded(own[0]),))
                if not await self._write(file):
                    raise BadRequest(f"{self.options.name}: {self.disk_problem}")
                self._adopt(file)
                self._wake.set()
        return None

    def _description(self) -> Description:
        file, has_key = self.file, self._key is not None
        controllers = tuple(peer.address for each in file.replicas[:1] for peer in each.assignment.peers)
        return Description(
            self.node, self.options.join, has_key, bool(file.cluster_id), controllers, file.shards, self._front.foreign
        )

    def _task_crashed(self, name: str, error: BaseException) -> None:
        log.error("%s: task %s failed", self.options.name, name, exc_info=error)
        self._fatal(f"{self.options.name}: task {name} failed: {error!r}; this is a bug in raftkv")


def _after(file: NodeFile, cluster_id: bytes, duties: Duties) -> NodeFile:
    """Return the file with new duties. A replica that is being deleted and that it no longer lists is gone."""
    known = {each.assignment.id: each for each in file.replicas}
    replicas = tuple(
        known.get(each.id, Recorded(each))._replace(assignment=each)
        for each in sorted(duties.assignments)
        if each.id in known or each.state is not AssignmentState.DELETING
    )
    return file._replace(
        cluster_id=cluster_id,
        revision=duties.revision,
        state=duties.state,
        controllers=duties.controllers,
        nodes=duties.nodes,
        replicas=replicas,
    )


def _check_duties(duties: Duties, file: NodeFile) -> None:
    """Raise Malformed unless the duties are this node's, and all that reaches a path or a command line is harmless."""
    known = {each.assignment.id: each.assignment for each in file.replicas}
    peers = [peer.address for each in duties.assignments for peer in each.peers]
    if not all(map(is_address, (*duties.controllers, *duties.nodes, *peers))):
        raise Malformed("the orders have an invalid address")
    for each in duties.assignments:
        if not _is_valid(each, file) or known.get(each.id, each).directory != each.directory:
            raise Malformed(f"assignment {each.id} is invalid")


def _is_valid(assignment: Assignment, file: NodeFile) -> bool:
    role, gid = assignment.group
    slots = [CONTROLLER_SLOT] if role == CONTROLLER else range(1, SLOTS_MAX + 1)
    return (
        role in (CONTROLLER, COORDINATOR, SHARDKV)
        and min(assignment.id, gid, assignment.replica) >= 0
        and assignment.slot in slots
        and (assignment.node, assignment.address) == (file.id, slot_address(file.address, assignment.slot))
    )
