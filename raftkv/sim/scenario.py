"""Scenarios: the cluster layout, workload and fault rates of a run, read from TOML files (see scenarios/).

A number may be given as a range [low, high]; each seed then draws its own value from that range.
"""

from __future__ import annotations

import dataclasses
import random
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.durations import parse_duration
from raftkv.protocol.limits import WATCH_HISTORY_BYTES_DEFAULT, WATCH_HISTORY_BYTES_MIN

T = TypeVar("T")

SCENARIOS = Path(__file__).parent / "scenarios"

Range = tuple[float, float]


class ScenarioError(ValueError):
    """The file is no scenario; the text is one line for a person."""


@dataclass(frozen=True)
class ClusterPlan:
    """The sizes and settings of the cluster.

    `coordinators` decide transactions over several groups. `snapshot_…` and `wal_segment_kib` bound the log, so that
    there are snapshots and new segments. `clock_step_ms` is the unit of the loops' clocks: uvloop's count whole
    milliseconds, asyncio's own are finer (0). `next_release` is the share of the daemons and clients that begin with
    the later release of `next_release.py`; at 0 none ever gets it. `level` is the highest cluster version that
    the other daemons support. With `next_floor`, the cluster starts one version below the next release's floor. With
    `probes_lag` the replicas check that they have caught up, as real ones do; only the fault `rolling_restart` needs
    that. Each replica draws its own `election_timeout_ms`. In the share `five_share` of the seeds, group 1 has five
    replicas. `move_kib_per_s` is the rate limit of migrations. Each of the `coordinator_groups` has `coordinators`
    replicas, and some start late.
    """

    controllers: int = 3
    groups: int = 2
    replicas: int = 3
    shards: int = 10
    snapshot_entries: Range = (5, 400)
    snapshot_kib: Range = (0.5, 32)
    wal_segment_kib: Range = (32, 256)
    reads: str = "readindex"
    coordinators: int = 0
    coordinator_groups: int = 1
    clock_step_ms: float = 1.0
    next_release: float = 0.0
    level: int = PRESENT.highest
    next_floor: bool = False
    probes_lag: bool = False
    move_kib_per_s: Range = (65536, 65536)
    election_timeout_ms: Range = (500, 500)
    five_share: float = 0.0


@dataclass(frozen=True)
class WorkPlan:
    """The plain operations: `clients` processes with `workers` sequential users each.

    `mix` has the weight of each kind of operation. Keys whose name begins with `a` are only read and appended to.
    """

    clients: int = 4
    workers: int = 3
    keys: int = 24
    users_per_key: int = 4
    think_s: Range = (0.1, 0.5)
    timeout_s: Range = (1.0, 10.0)
    value_bytes: Range = (0, 120)
    follower_reads: float = 0.3
    """Share of the client processes that read from any replica."""
    redis: float = 0.0
    """Share of the client processes whose plain operations go through the Redis gateway."""
    messages: bool = False
    """Whether clients also publish, subscribe, flush and scan at the gateway. `redis` must not be 0 then."""
    pipeline_users: int = 0
    """How many users of each client process check the order of Redis pipelines. `redis` must not be 0 then."""
    scans: float = 0.01
    """Share of the operations that are scans; each counts as a read of every key that it covers."""
    mix: dict[str, float] = field(
        default_factory=lambda: {"get": 40, "put": 20, "append": 20, "delete": 4, "cas": 12, "put_if": 4}
    )


@dataclass(frozen=True)
class TxnPlan:
    """The transactions, which `users` of each client process run. `mix` are the weights of their kinds.

    `lists`, `accounts` and `ring` are numbers of keys. A list with `elements` elements is full, and an empty one takes
    its place. `locked`, `retried` and `abandoned` are the shares of transactions that lock first, that go through
    `run_transaction`, and whose client doesn't wait for the commit. The share `raced` is resolved during its commit,
    at any coordinator group.
    """

    users: int = 0
    script_users: int = 0
    """How many more run theirs as scripts at the Redis gateway. The workload's `redis` must not be 0 then."""
    range_users: int = 0
    """How many more scan ranges, in transactions and snapshots (`workloads/range_workload.py`)."""
    task_users: int = 0
    """How many more run several tasks in each transaction or snapshot (`workloads/task_workload.py`)."""
    multi_get_users: int = 0
    """How many more read several keys with `get_many` and `existing` (`workloads/multi_get_workload.py`)."""
    lists: int = 8
    elements: int = 10_000
    accounts: int = 6
    ring: int = 6
    think_s: Range = (0.05, 0.4)
    locked: float = 0.1
    retried: float = 0.3
    abandoned: float = 0.03
    raced: float = 0.0
    mix: dict[str, float] = field(
        default_factory=lambda: {"lists": 40, "read": 15, "plain": 10, "transfer": 15, "audit": 8, "swap": 12}
    )


@dataclass(frozen=True)
class ExpiryPlan:
    """The keys that expire, which `users` of each client process write with a lifetime of `ttl_s`.

    A value may still be seen for `late_s` after its lifetime, and longer by the time during which there were faults.
    """

    users: int = 0
    ttl_s: Range = (0.2, 6.0)
    think_s: Range = (0.05, 0.3)
    late_s: float = 1.0


@dataclass(frozen=True)
class PrefixPlan:
    """`users` of each client process fill a prefix with `keys` keys, and read and delete `page_keys` per request."""

    users: int = 0
    keys: Range = (4, 150)
    page_keys: Range = (2, 150)
    think_s: Range = (0.02, 0.15)


@dataclass(frozen=True)
class CounterPlan:
    """The `keys` counters, which `users` of each client process increment.

    `reads` and `transactions` are shares of the operations. The rest are calls of the client's `incr`. With `caps`
    there is one more counter, and this share of its increments passes `max_ttl_s`.
    """

    users: int = 0
    keys: int = 3
    think_s: Range = (0.02, 0.15)
    reads: float = 0.15
    transactions: float = 0.15
    caps: float = 0.0


@dataclass(frozen=True)
class BackupPlan:
    """The backups: one begins so long after the one before. At 0 there are none."""

    every_s: Range = (0.0, 0.0)
    restored_pairs: int = 0
    """The cluster begins with the restore of a backup that has so many pairs; at 0 it begins empty."""
    salvage_every_s: Range = (0.0, 0.0)
    """The interval between salvages from images of the disks; at 0 there are none. It excludes backups and expiry."""


@dataclass(frozen=True)
class FollowerPlan:
    """The continuous backup (`follower/`), with a cut every `cut_s`; at 0 there is none. Cuts need a coordinator.

    Each start of the follower draws its limit from `trail_bytes`, except for the share `roomy`. With that larger limit,
    the share `clears` of the `writers`' actions is a range delete. `small_parts` and `losses` are the shares of the
    seeds with tiny increments and batches, and with a lost group at the end; on nodes none is lost.
    """

    cut_s: Range = (0.0, 0.0)
    full_backup_s: Range = (2.0, 10.0)
    restore_every_s: Range = (2.0, 5.0)
    fault_every_s: Range = (2.0, 8.0)
    trail_bytes: Range = (400, 4000)
    roomy: float = 0.35
    writers: int = 1
    think_s: Range = (0.05, 0.25)
    clears: float = 0.03
    new_keys: float = 0.15
    """Share of the writes whose key is never written again, so that no later write hides a gap in a trail."""
    small_parts: float = 0.5
    losses: float = 0.5


@dataclass(frozen=True)
class IntegrityPlan:
    """The checks of `integrity.py`, which the faults of `nemesis/damage.py` require. A `scrub_interval_s` enables them.

    A client runs `verify` every `verify_every_s`; at 0 it doesn't.
    """

    scrub_interval_s: Range = (0.0, 0.0)
    verify_every_s: Range = (0.0, 0.0)


@dataclass(frozen=True)
class AuthPlan:
    """Authentication. With `probers`, the number of users whose access keeps changing, the daemons have a cluster key.

    In the share `born_closed` of the seeds, authentication is on from the start. In the others it is off and then in
    trial mode, for about `open_s` in all. The admin pauses for `think_s` between changes, and waits `timeout_s` for
    each. A prober sends a request every `probe_s` on average. The safety phase is extended, as for `operations_min`,
    until `revocations_min` revocations were confirmed with authentication on. With `holds_locks`, each prober also
    keeps renewing a transaction's lock.
    """

    probers: int = 0
    revocations_min: int = 0
    born_closed: float = 0.5
    open_s: Range = (0.5, 4.0)
    think_s: Range = (0.05, 0.6)
    timeout_s: Range = (0.8, 3.0)
    probe_s: Range = (0.04, 0.12)
    holds_locks: bool = False


@dataclass(frozen=True)
class WatchPlan:
    """Watches and named locks. Each client process has so many `watchers`, `writers` and lock `contenders`.

    Each seed draws one `history_bytes` for all replicas, and each watcher its own `timeout_s`. A watcher closes and
    reopens its watch after about `session_s`. In the share `discards` of the seeds, all keys are cleared after the
    faults, all groups leave and join again, and a backup is restored. Other workloads require a share of 0.
    """

    watchers: int = 0
    writers: int = 1
    contenders: int = 1
    history_bytes: Range = (WATCH_HISTORY_BYTES_MIN, WATCH_HISTORY_BYTES_DEFAULT)
    think_s: Range = (0.05, 0.25)
    timeout_s: Range = (1.5, 4.0)
    session_s: Range = (2.0, 30.0)
    discards: float = 0.0


@dataclass(frozen=True)
class QueuePlan:
    """Redis collections, which `users` of each client process use. The workload's `redis` must not be 0 then.

    `mix` has the weight of each action, by the name of its method in `queues/users.py`. Each user draws its own
    `timeout_s`.
    """

    users: int = 0
    think_s: Range = (0.15, 0.4)
    timeout_s: Range = (0.5, 5.0)
    mix: dict[str, float] = field(
        default_factory=lambda: {
            "push": 22, "pop": 8, "blocking_pop": 22, "abandoned_pop": 8, "transaction": 8, "script": 5,
            "increment": 10, "transfer": 3, "audit": 2, "stream_add": 4, "stream_read": 3, "discard": 2, "watch": 3,
            "trim": 1, "slow_pop": 0, "last_pop": 0,
        }
    )  # fmt: skip


@dataclass(frozen=True)
class RetentionPlan:
    """Journals and undo, which `users` of each client process use. Each rule draws its own `keep_s`.

    `mix` has the weight of each action, by the name of its method in `undo/`. The action "plans" checks so many `plans`
    from one snapshot. Wall clocks are wrong in the share `skewed` of the seeds; the others also check exactness.
    `also_retained` has prefixes of other workloads, separated by spaces. Their journals are checked, but never undone.
    With `bulk_think_s`, one more user replaces large values (`undo/bulk.py`).
    """

    users: int = 0
    accounts: int = 10
    plans: int = 8
    skewed: float = 0.6
    also_retained: str = ""
    keep_s: Range = (1.0, 4.0)
    bulk_think_s: Range = (0.0, 0.0)
    think_s: Range = (0.05, 0.2)
    mix: dict[str, float] = field(
        default_factory=lambda: {
            "transfer": 45, "slow_transfer": 2, "write": 20, "delete_many": 3, "retain": 2, "remove_rule": 0.7,
            "plans": 6, "undo": 5, "undo_key": 2, "changes": 3, "old_version": 4,
        }
    )  # fmt: skip


@dataclass(frozen=True)
class NodesPlan:
    """With `machines`, each runs a node, and the controllers place the daemons (`nodes/`). The faults are those of
    `nodes/faults.py`, and `cluster.groups` is the initial scale.

    `zoned`, `keyed` and `interrupted_init` are the shares of the seeds with three zones, with a cluster key, and with
    an `init` that is interrupted. The operator scales to at most `groups_max`. Unless `writable_within_s` is 0, it
    is the bound of `availability.py`, for the groups that have a majority on healthy machines.
    `replicas_max` is the nodes' option.
    """

    machines: Range = (0.0, 0.0)
    zoned: float = 0.0
    keyed: float = 0.0
    interrupted_init: float = 0.0
    repair_after_s: Range = (2.0, 2.0)
    groups_max: int = 3
    replicas_max: int = 0
    writable_within_s: float = 0.0


@dataclass(frozen=True)
class NetworkPlan:
    latency_ms: Range = (0.5, 2.0)
    jitter_ms: Range = (0.1, 2.0)
    loss: Range = (0.0, 0.002)
    split: float = 0.02


@dataclass(frozen=True)
class DiskPlan:
    """`read_ms` is the time of a read that misses an engine's small cache. At 0 all rows are cached."""

    sync_ms: Range = (0.3, 4.0)
    jitter_ms: Range = (0.1, 2.0)
    spike: float = 0.002
    read_ms: Range = (0.0, 0.0)


@dataclass(frozen=True)
class NemesisPlan:
    """The faults: one begins every `every_s` on average, and at most `at_once` last at a time.

    `faults` has the weight of each fault by its name. With `after_clients`, no fault begins before the clients may
    start: faults can otherwise delay the creation of their users for most of a run.
    """

    every_s: Range = (0.6, 2.5)
    at_once: int = 4
    start_s: Range = (0.0, 4.0)
    faults: dict[str, float] = field(default_factory=dict)
    after_clients: bool = False


@dataclass(frozen=True)
class Scenario:
    """All settings of a run.

    The safety phase lasts `virtual_seconds`, and up to twice as long if there weren't `operations_min` operations and
    `faults_min` faults by then. Then all faults end, and the cluster must be well again within `liveness_seconds`.
    With `served_within_s`, the bound of `availability.py`, a lasting outage comes between the two (`outages.py`).

    A file may name an `alternate` scenario, which runs instead for the seeds 3, 7, 11 and so on.
    """

    name: str = "calm"
    virtual_seconds: float = 60.0
    operations_min: int = 0
    faults_min: int = 0
    liveness_seconds: float = 30.0
    served_within_s: float = 0.0
    cluster: ClusterPlan = field(default_factory=ClusterPlan)
    workload: WorkPlan = field(default_factory=WorkPlan)
    transactions: TxnPlan = field(default_factory=TxnPlan)
    expiry: ExpiryPlan = field(default_factory=ExpiryPlan)
    counters: CounterPlan = field(default_factory=CounterPlan)
    prefixes: PrefixPlan = field(default_factory=PrefixPlan)
    backups: BackupPlan = field(default_factory=BackupPlan)
    follower: FollowerPlan = field(default_factory=FollowerPlan)
    integrity: IntegrityPlan = field(default_factory=IntegrityPlan)
    auth: AuthPlan = field(default_factory=AuthPlan)
    watch: WatchPlan = field(default_factory=WatchPlan)
    queues: QueuePlan = field(default_factory=QueuePlan)
    undo: RetentionPlan = field(default_factory=RetentionPlan)
    nodes: NodesPlan = field(default_factory=NodesPlan)
    network: NetworkPlan = field(default_factory=NetworkPlan)
    disk: DiskPlan = field(default_factory=DiskPlan)
    nemesis: NemesisPlan = field(default_factory=NemesisPlan)
    alternate: Scenario | None = None

    @property
    def has_nodes(self) -> bool:
        return self.nodes.machines[1] > 0

    def with_seconds(self, virtual_seconds: float) -> Scenario:
        alternate = None if self.alternate is None else self.alternate.with_seconds(virtual_seconds)
        return dataclasses.replace(self, virtual_seconds=virtual_seconds, alternate=alternate)

    def of_seed(self, seed: int) -> Scenario:
        return self.alternate if self.alternate is not None and seed % 4 == 3 else self


def load(name_or_path: str) -> Scenario:
    """Read a scenario from a file, or one in scenarios/ by its name. Raises ScenarioError."""
    path = Path(name_or_path)
    if path.suffix != ".toml":
        path = SCENARIOS / f"{name_or_path}.toml"
    try:
        with path.open("rb") as file:
            return parse(tomllib.load(file), path.stem)
    except OSError as error:
        known = ", ".join(names())
        raise ScenarioError(f"{path}: {error.strerror or error}; built-in scenarios: {known}") from None
    except tomllib.TOMLDecodeError as error:
        raise ScenarioError(f"{path}: {error}") from None


def names() -> list[str]:
    return sorted(path.stem for path in SCENARIOS.glob("*.toml"))


def parse(document: dict[str, Any], name: str) -> Scenario:
    """Make a scenario of a TOML document. Raises ScenarioError for unknown names and for values of a wrong kind."""
    document = {"name": name, **document}
    document.pop("description", None)
    alternate = document.pop("alternate", None)
    if alternate is not None and alternate not in names():
        raise ScenarioError(f"{name}.alternate must be one of the built-in scenarios: {', '.join(names())}")
    scenario = _fill(Scenario(alternate=None if alternate is None else load(alternate)), document, name)
    cluster = scenario.cluster
    if min(cluster.controllers, cluster.replicas, cluster.shards) < 1 or min(cluster.groups, cluster.coordinators) < 0:
        raise ScenarioError(f"{name}: a cluster needs at least one controller, replica and shard")
    plans = (scenario.workload, scenario.transactions, scenario.queues, scenario.undo)
    if min(scenario.nemesis.faults.values(), default=0.0) < 0 or any(min(plan.mix.values()) < 0 for plan in plans):
        raise ScenarioError(f"{name}: weights must not be negative")
    for mix, valid in ((scenario.queues.mix, QueuePlan().mix), (scenario.undo.mix, RetentionPlan().mix)):
        if unknown := sorted(mix.keys() - valid.keys()):
            raise ScenarioError(f"{name}: unknown action {unknown[0]!r}; valid actions: {', '.join(valid)}")
    return scenario


def _fill(default: T, values: dict[str, Any], where: str) -> T:
    """Return `default` with these settings. A field's name is its key in scenario files, so it must not change."""
    fields = {item.name for item in dataclasses.fields(default)}  # type: ignore[arg-type]
    changes: dict[str, Any] = {}
    for key, value in values.items():
        if key not in fields:
            raise ScenarioError(f"{where}: unknown setting {key!r}; valid settings: {', '.join(sorted(fields))}")
        present = getattr(default, key)
        if dataclasses.is_dataclass(present) and not isinstance(present, type):
            if not isinstance(value, dict):
                raise ScenarioError(f"{where}.{key} must be a table")
            changes[key] = _fill(present, value, f"{where}.{key}")
        else:
            changes[key] = _convert(present, value, f"{where}.{key}")
    return dataclasses.replace(default, **changes)  # type: ignore[type-var]


def _in_unit(value: Any, unit_s: float, where: str) -> Any:
    """Return a duration, or a range of them, with its texts converted to numbers of `unit_s`."""
    if isinstance(value, list):
        return [_in_unit(each, unit_s, where) for each in value]
    try:
        return parse_duration(value, 1e9, may_be_zero=True, bare_s=unit_s) / unit_s if isinstance(value, str) else value
    except ValueError as error:
        raise ScenarioError(f"{where}: {error}") from None


def _convert(default: Any, value: Any, where: str) -> Any:
    if where.endswith(("_s", "_seconds", "_ms")) and not where.endswith("_per_s"):
        value = _in_unit(value, 0.001 if where.endswith("_ms") else 1, where)
    number = isinstance(value, int | float) and not isinstance(value, bool)
    if isinstance(default, tuple):
        if number:
            return (float(value), float(value))
        if isinstance(value, list) and len(value) == 2 and value[0] <= value[1]:
            return (float(value[0]), float(value[1]))
        raise ScenarioError(f"{where} must be a number or a range [low, high]")
    if isinstance(default, dict):
        if isinstance(value, dict) and all(isinstance(weight, int | float) for weight in value.values()):
            return {str(key): float(weight) for key, weight in value.items()}
        raise ScenarioError(f"{where} must be a table of weights")
    if isinstance(default, float) and number:
        return float(value)
    if type(value) is not type(default):
        raise ScenarioError(f"{where} must have the same type as {default!r}; got {value!r}")
    return value


def draw(rng: random.Random, bounds: Range) -> float:
    """Draw a number from a range.

    If the high end is above eight times the low one, every order of magnitude is as likely as the others.
    """
    low, high = bounds
    if low > 0 and high / low > 8:
        return float(low * (high / low) ** rng.random())
    return rng.uniform(low, high)
