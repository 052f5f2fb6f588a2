"""The types of the status reply match what daemons send, and mypy rejects fields that they lack."""

import functools
import re
import subprocess
import sys
import types
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints, is_typeddict

import pytest

from raftkv.backup.requests import BackupClient
from raftkv.client.admin.status import poll_status, responding
from raftkv.daemons.monitoring.status import PUBLIC_STATUS
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.member_messages import MemberOp
from raftkv.protocol.replies import status
from raftkv.protocol.replies.status import AuthStatus, StatusReply
from tests.daemons.coordinator.rig import TxnClient, TxnRig

ROOT = Path(__file__).parents[2]
fields_of = functools.cache(get_type_hints)


def check(value: Any, kind: Any, seen: set[tuple[str, str]]) -> None:
    """Assert that `value` has the type `kind` at every depth. Add each (TypedDict, field) in it to `seen`."""
    origin, arguments = get_origin(kind), get_args(kind)
    if is_typeddict(kind):
        fields = fields_of(kind)
        assert not value.keys() - fields.keys(), f"undeclared fields of {kind.__name__}"
        assert not kind.__required_keys__ - value.keys(), f"missing fields of {kind.__name__}"
        for name, item in value.items():
            seen.add((kind.__name__, name))
            check(item, fields[name], seen)
    elif origin is types.UnionType:
        present, absent = arguments
        check(value, absent if value is None else present, seen)
    elif origin is dict:
        for pair in value.items():
            check(pair, tuple[arguments], seen)
    elif origin in (list, tuple):
        assert isinstance(value, list | tuple)
        for item, item_kind in zip(value, arguments * len(value) if origin is list else arguments, strict=True):
            check(item, item_kind, seen)
    else:
        assert type(value) is kind


@pytest.mark.long
def test_replies_of_all_roles_match_their_types() -> None:
    """A continuous backup, a blocked transaction, a migration and a replacement produce every nested record."""
    seen: set[tuple[str, str]] = set()
    with TxnRig() as rig:
        clerk, client = rig.clerk(), TxnClient(rig)

        def check_until(*fields: tuple[str, str]) -> None:
            def have_occurred() -> bool:
                addresses = [process.options.address for process in rig.cluster.daemons if process.running]
                for reply in responding(clerk.do(poll_status(clerk.controllers, addresses, 1.0))).values():
                    check(reply, StatusReply, seen)
                return seen.issuperset(fields)

            rig.wait_until(have_occurred, f"replies with {fields}", within_s=10)

        async def begin_chain() -> None:
            async with BackupClient(list(rig.cluster.groups[0].addresses.values()), rng=client.rng) as backups:
                await backups.begin_chain(None)

        stopped, running = rig.cluster.serving_groups
        writes = rig.part(dict.fromkeys(rig.keys(), b"v"))
        rig.wait_until(
            lambda: rig.cluster_version_of(running) == rig.cluster_version_of(stopped) == PRESENT.highest,
            "cluster version",
        )
        clerk.do(begin_chain())
        for process in stopped.processes:
            rig.crash(process)
        client.clerk.spawn(client.commit(client.txid(), writes))
        check_until(("TransactionStatus", "txid"), ("LockStatus", "txid"))

        shard = next(shard for shard in range(rig.shards) if rig.group_of_shard(shard) is stopped)
        clerk.do(clerk.controllers.move(shard, running.gid))
        check_until(("MoveStatus", "shard"))

        new = rig.cluster.add_machine(running.processes[0])
        new.start()
        check_until(("JoinRequestStatus", "place"), ("StatusReply", "admission"))

        replica_id, address = new.options.replica, new.options.address
        clerk.do(clerk.controllers.change_members(*running.key, MemberOp.REPLACE, replica_id, address))
        rig.crash(new)
        check_until(("PlanStatus", "joins"))
        rig.start_dead()

    parts = (
        status.HealthReply,
        status.RaftStatus,
        status.RoleStatus,
        status.ControllerStatus,
        status.ShardKvStatus,
        status.CoordinatorStatus,
    )
    records = [each for each in vars(status).values() if is_typeddict(each) and each not in parts]
    declared = {(record.__name__, name) for record in records for name in record.__annotations__}
    optional = {("StatusReply", name) for name in ("certificate_expiry", "node_directory", "takes_redis")}
    assert declared - seen == optional, "all fields occurred, except those of TLS and of nodes"


@pytest.mark.parametrize("changes", [{"extra": 1}, {"keys": [1]}, {"table": None}])
def test_reply_that_differs_from_its_type_is_detected(changes: dict[str, Any]) -> None:
    auth = {"mode": "off", "table": 0, "ready": True, "keys": []}
    check([auth], list[AuthStatus], set())
    with pytest.raises(AssertionError):
        check([auth | changes], list[AuthStatus], set())


def test_health_shows_only_identity_readiness_and_time_without_a_login() -> None:
    assert " ".join(PUBLIC_STATUS) == "role gid replica state leader admission not_ready level auth unix_ms"


def test_source_requests_status_only_through_the_typed_module() -> None:
    """`status_of` and `health_of` return plain dicts, whose fields mypy can't check."""
    calls = re.compile(r"\.(status_of|health_of)\(")
    callers = {
        path.relative_to(ROOT).as_posix()
        for path in ROOT.glob("raftkv/**/*.py")
        if calls.search(path.read_text("utf-8"))
    }
    assert callers == {
        "raftkv/client/admin/status.py",
        "raftkv/client/admin/controllers.py",  # the public API
        "raftkv/client/blocking/clients.py",
        "raftkv/cli/tools/daemon_health.py",  # casts the reply
        "raftkv/backup/clocks.py",  # casts the reply
        "raftkv/backup/exposure.py",  # ignores the reply
        "raftkv/sim/cluster.py",  # ignores the reply
    }


PROGRAM = """
from raftkv.protocol.replies.status import StatusReply

def read(reply: StatusReply, optional: StatusReply | None) -> list[object]:
    return [
        reply["{term}"],
        reply.get("{level}"),
        optional and optional.get("{halt}", 0),
        "{membership}" in reply,
        "{damaged}" not in reply,
        [peer.get("{behind_ms}", 0) + 1 for peer in reply["peers"].values()],
        reply.get("auth", {{}}).get("{keys}"),
    ]
"""


@pytest.mark.long
def test_misspelled_field_is_a_mypy_error(tmp_path: Path) -> None:
    def mypy(fields: dict[str, str]) -> str:
        program = tmp_path / "program.py"
        program.write_text(PROGRAM.format(**fields))
        command = [sys.executable, "-m", "mypy", f"--cache-dir={tmp_path / 'cache'}", str(program)]
        return subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False).stdout

    fields = re.findall(r"{(\w+)}", PROGRAM)
    assert mypy({field: field for field in fields}) == "Success: no issues found in 1 source file\n"
    misspelled = {field: f"{field}_x" for field in fields}
    assert re.findall(r'error: .* "(\w+)".*\[typeddict-item\]', mypy(misspelled)) == list(misspelled.values())
