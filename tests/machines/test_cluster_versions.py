"""The commands, formats and limits that replicas share keep their golden values within a cluster version."""

from __future__ import annotations

import ast
import importlib
import pkgutil
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

import raftkv
from raftkv.machines.codec import CONTROLLER_COMMANDS, COORDINATOR_COMMANDS, GROUP_COMMANDS
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import Set, WriteRun
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.formats import FORMATS, LIMITS, NOT_REPLICATED, Since
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.cluster_versions import PRESENT
from tests.machines.streams import state_digest

SOURCE = Path(raftkv.__file__).parent
CODECS = {"GROUP": GROUP_COMMANDS, "CONTROLLER": CONTROLLER_COMMANDS, "COORDINATOR": COORDINATOR_COMMANDS}
LIMIT = ("_MAX", "_MIN", "_MS")

COMMANDS = """\
0 GROUP 1 PUT … key value if_version
0 GROUP 2 APPEND … key suffix
0 GROUP 3 DELETE … key
0 GROUP 4 CAS … key expected new
0 GROUP 5 PUT_EXPIRING … key value if_version ttl_ms expires_ms
1 GROUP 6 APPEND_IF … key suffix if_version
1 GROUP 7 EXPIRE_IF … key if_version ttl_ms
1 GROUP 8 SET shard key value ttl_ms expires_ms
1 GROUP 9 DELETE_IF … key if_version
1 GROUP 10 CLEAR … prefix spared
2 GROUP 11 INCR … key by
2 GROUP 12 OPERATE … key operations
3 GROUP 13 DELETE_SLICE … prefix low high rows_max
4 GROUP 14 INCR_EXPIRING … key by ttl_ms
4 GROUP 15 OVERWRITE … key value if_version expected
5 GROUP 16 INCR_CAPPED … key by ttl_ms ttl_ms_max
5 GROUP 17 RETAIN … prefix keep_ms confirms
6 GROUP 19 WRITE_RUN steps
5 GROUP 110 WALL_TIME unix_us cluster_ms
5 GROUP 111 TRIM shard prefix cluster_ms
2 GROUP 62 REAP shard owner
0 GROUP 32 CONFIG encoded_map
0 GROUP 33 MAP_TIME cluster_time_ms
0 GROUP 34 IMPORT_START shard config_num attempt source_gid list_id
0 GROUP 35 IMPORT_CHUNK shard config_num attempt list_id chunk rows cursor source_index
0 GROUP 36 IMPORT_ASK shard config_num attempt list_id
0 GROUP 37 IMPORT_INSTALL? shard config_num attempt list_id chunk rows revision last_delete_revision \
min_timestamp_ms cluster_time_ms clock_ms
0 GROUP 38 IMPORT_DROP shard config_num attempt list_id
0 GROUP 39 IMPORT_RELEASED shard config_num
0 GROUP 40 EXPORT_LIST shard to_gid config_num attempt
0 GROUP 41 EXPORT_ASK shard to_gid config_num attempt list_id base_index
0 GROUP 42 EXPORT_RELEASE shard to_gid config_num
0 GROUP 43 STOP_SERVING leave_num config_num
0 GROUP 44 SERVE_AGAIN leave_num
0 GROUP 45 PURGE shard rows_max
1 GROUP 46 LOCATED controllers groups
1 GROUP 47 CONFIG_LOST encoded_map cluster_time_ms gids shards kept
0 GROUP 48 TXN_COMMIT txid parts
0 GROUP 49 TXN_PREPARE txid coordinator term parts
0 GROUP 50 TXN_DECIDE txid commit shards
0 GROUP 51 TXN_RESOLVE coordinator term
0 GROUP 52 TXN_LOCK txid age shard keys
0 GROUP 53 TXN_BEAT txid shards
1 GROUP 54 RESTORE_CLOSE restore config_num floor_ms
1 GROUP 55 RESTORE_FILL restore pairs
1 GROUP 56 RESTORE_OPEN restore is_complete
2 GROUP 57 TXN_VOTE txid coordinator term voters parts
2 GROUP 58 TXN_PROBE txid coordinator term shards
2 GROUP 59 TXN_ABORT txid shards
2 GROUP 60 TXN_SWEEP safe_ms shards
2 GROUP 61 USERS base_num num mode revoked_num rows names
2 GROUP 63 RESTORE_PIECES restore pieces
6 GROUP 112 SET_TRAIL … chain bytes_max
6 GROUP 113 TRIM_TRAIL … chain position
6 GROUP 114 RESTORE_ROWS restore step floor_ms clock_ms values pages receipts
6 GROUP 115 RESTORE_CLEAR restore step shard low high source_count source_shards
0 CONTROLLER 64 INIT cluster_id shards
0 CONTROLLER 65 JOIN … groups
0 CONTROLLER 66 LEAVE … gids
0 CONTROLLER 67 MOVE … moved_shard gid
0 CONTROLLER 68 GIVE_UP … gids
0 CONTROLLER 69 DRAIN … gids config_num
0 CONTROLLER 70 LIFT … leave_num
0 CONTROLLER 71 LEAVE_DRAINED … gids leave_num
0 CONTROLLER 72 REGISTER … gid addresses
1 CONTROLLER 73 FOUND … role gid stores
1 CONTROLLER 74 LOCATE … role gid index members
1 CONTROLLER 75 LOSE … role gids config_num shards kept
1 CONTROLLER 76 RESTORE_BEGIN … backup_id floor_ms
1 CONTROLLER 77 RESTORE_MARK … restore mark
1 CONTROLLER 78 RESTORE_END … restore is_complete
1 CONTROLLER 79 BACKED_UP … cluster_time_ms
2 CONTROLLER 96 INIT_CLOSED cluster_id shards
2 CONTROLLER 97 SECRET … name credential keeps_old
2 CONTROLLER 98 ALLOW … name permissions prefix
2 CONTROLLER 99 DENY … name permissions prefix
2 CONTROLLER 100 REMOVE_USER … name
2 CONTROLLER 101 ADD_USER … name credentials grants
2 CONTROLLER 102 AUTH … mode
3 CONTROLLER 103 PLACE revision config_num change
4 CONTROLLER 104 PERMIT revision change
5 CONTROLLER 105 CORRECT_JOIN … groups config_num reached
6 CONTROLLER 116 RESTORE_STEP … restore step floor_ms mark
6 CONTROLLER 117 RESTORE_END_AT … restore step
6 CONTROLLER 118 BEGIN_CHAIN … nonce replaces
6 CONTROLLER 119 END_CHAIN … nonce
6 CONTROLLER 120 RECORD_CUT … chain last coverage
0 COORDINATOR 33 MAP_TIME cluster_time_ms
1 COORDINATOR 46 LOCATED controllers groups
2 COORDINATOR 61 USERS base_num num mode revoked_num rows names
0 COORDINATOR 80 BEGIN txid digest shards
0 COORDINATOR 81 DECIDE txid commit
0 COORDINATOR 82 FENCE txid shards
0 COORDINATOR 83 SETTLE txid commit
0 COORDINATOR 84 END txids
0 COORDINATOR 85 TAKE_OVER
2 COORDINATOR 86 UNFENCE txid
"""
"""Cluster version, machine, number, name (a ? for each optional last field) and fields; … is the session header.
Once a cluster version is released, its lines never change, except that a field may be renamed."""

STATES = {
    0: "ce67b97687b38ddada3101079d7ed4804070232d1684a5be46637bcce6c9abb3",
    1: "7e3684f29ef949b1ee91e3c080b04b5ae8f273977b90b8e2ec67d271b294e362",
    2: "12bd65f112198ead279c755ae7d42cf383cfbf6c61d7be5d0dcc74f5e56ac873",
    3: "d79d3b87ea7fa072b52843f54c319f47d9e887e738fe4be9f2f664d0fc058c6b",
    4: "a6a41c712322808493699b9010487b908b6202f324516eb37d7a1521e164e4ce",
    5: "d4226adb3782094e63d7d4b5b650c9638d959934cc57ecc43fceb28b3f4ddccc",
}
"""What a stream of commands of all kinds leaves in the engine, by cluster version."""
STREAM = 4
"""In this one a transaction holds several keys of a shard locked."""

RECORDS = """\
protocol.node_records.Policy replicas groups repairs repair_after_ms next_gid next_assignment
protocol.node_records.NodeState ACTIVE=1 DEAD=2 LEAVING=3 REMOVED=4
protocol.node_records.Node id address zone state
protocol.node_records.GroupId role gid
protocol.node_records.GroupState FORMING=1 ACTIVE=2 LEAVING=3 ENDED=4
protocol.node_records.Group id state
protocol.node_records.AssignmentState JOINING=1 ACTIVE=2 RETIRED=3 DELETING=4
protocol.node_records.Peer replica address
protocol.node_records.Assignment id node group replica slot peers is_initial state store \
number revision was_damaged
protocol.node_records.Change reason policy nodes groups assignments dropped_nodes \
dropped_groups dropped_assignments
protocol.node_records.Decision revision time_ms reason
machines.nodes.book._Head revision policy decisions
node.directory.Recorded assignment store verdict
node.directory.NodeFile version id address cluster_id shards revision state controllers nodes replicas
protocol.replies.trails.Coverage cut_ms oldest_unix_ms latest_unix_ms
"""
"""The records that are stored by position, with their fields or values."""


def row(machine: str, kind: type[Command]) -> str:
    fields = msgspec.structs.fields(kind)
    names = " ".join(field.name for field in fields).replace("shard client_id seq first_unacked first_sent_ms", "…")
    optional = "?" * sum(not field.required for field in fields)
    return f"{kind.since} {machine} {kind.number()} {kind.display_name().upper()}{optional} {names}".rstrip()


def test_commands_keep_their_numbers_names_and_fields() -> None:
    found = [row(machine, kind) for machine, codec in CODECS.items() for kind in codec.kinds.values()]
    assert sorted(found) == sorted(COMMANDS.splitlines())
    assert all(0 <= kind.since <= PRESENT.highest for codec in CODECS.values() for kind in codec.kinds.values())


def test_every_declared_command_is_in_a_codec() -> None:
    """A codec takes its commands from a list of modules, which a new module could be missing from."""
    declared = set()
    for module in pkgutil.iter_modules([str(SOURCE / "machines/commands")], "raftkv.machines.commands."):
        classes = [each for each in vars(importlib.import_module(module.name)).values() if isinstance(each, type)]
        declared |= {kind for kind in classes if issubclass(kind, Command) and kind.__struct_config__.tag is not None}
    assert declared == {kind for codec in CODECS.values() for kind in codec.kinds.values()}


@pytest.mark.parametrize("cluster_version", STATES)
def test_the_same_commands_leave_the_same_rows(cluster_version: int) -> None:
    assert state_digest(STREAM, cluster_version) == STATES[cluster_version]


@pytest.mark.parametrize("line", RECORDS.splitlines(), ids=lambda line: line.split()[0])
def test_stored_records_keep_their_fields(line: str) -> None:
    name, *fields = line.split()
    record = value_of(name)
    assert list(getattr(record, "_fields", None) or (f"{each.name}={each.value}" for each in record)) == fields


def value_of(constant: str) -> Any:
    """`machines.shardkv.transactions.locks.LOCK_MS`, or `raft.entry.EntryKind.TICK`."""
    return pkgutil.resolve_name(f"raftkv.{constant}")


@pytest.mark.parametrize("since", [*FORMATS, *LIMITS], ids=lambda since: since.constant)
def test_formats_and_limits_are_what_they_were(since: Since) -> None:
    """Another value from some cluster version on is another constant, beside the present one."""
    assert value_of(since.constant) == since.value
    assert 0 <= since.cluster_version <= PRESENT.highest


def limits_in_use() -> Iterator[str]:
    """Yield the bounds and durations that the machines and their commands' field types define or import."""
    for path in [*SOURCE.glob("machines/**/*.py"), SOURCE / "protocol/fields.py", SOURCE / "protocol/parts.py"]:
        for node in ast.parse(path.read_text(encoding="utf-8")).body:
            if isinstance(node, ast.ImportFrom) and node.module.startswith("raftkv.protocol."):
                module, names = node.module.removeprefix("raftkv."), [alias.name for alias in node.names]
                yield from (f"{module}.{name}" for name in names if module == "protocol.limits" or name.endswith(LIMIT))
            target = node.target if isinstance(node, ast.AnnAssign) else None
            if isinstance(node, ast.Assign):
                (target,) = node.targets  # type: ignore[assignment]
            if isinstance(target, ast.Name) and target.id.endswith(LIMIT):
                yield ".".join([*path.relative_to(SOURCE).with_suffix("").parts, target.id])


def test_no_limit_is_without_a_cluster_version() -> None:
    listed = {since.constant for since in LIMITS}
    assert not listed & NOT_REPLICATED
    assert set(limits_in_use()) - listed - NOT_REPLICATED == set()


def formats_in_use() -> Iterator[str]:
    for name in ("rows", "sessions", "shardkv.transactions.locks", "shardkv.changes.journal_rows", "coordinator"):
        module = importlib.import_module(f"raftkv.machines.{name}")
        for constant, value in vars(module).items():
            is_format = constant.endswith(("_KEY", "_PREFIX", "_FORMAT")) or constant.startswith(
                ("KIND_", "VALUE_FLAG")
            )
            if is_format and isinstance(value, int | bytes) and constant in Path(str(module.__file__)).read_text():
                yield f"machines.{name}.{constant}"


def test_no_format_is_without_a_cluster_version() -> None:
    listed = {since.constant for since in FORMATS}
    theirs = {name for name in formats_in_use() if name.split(".")[1] == "rows" or "_FORMAT" in name}
    assert theirs - listed == set()


def test_every_command_has_exactly_one_handler() -> None:
    group, controllers, coordinators = KvMachine(1), ShardMapMachine(), CoordinatorMachine()
    for machine, handled in (
        (group, [*group._system, *group.writes.handlers, Set, WriteRun]),  # `_answer` executes these two itself
        (controllers, [*controllers._system, *controllers._others, *controllers._changes]),
        (coordinators, [*coordinators._handlers]),
    ):
        assert Counter(handled) == Counter(machine.codec.kinds.values())
