"""What a daemon answers in place of its role until the group has bootstrapped, and has reached the floor."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raftkv.daemons.controller import role as controller
from raftkv.daemons.controller.reconciler import answer_locally
from raftkv.daemons.coordinator import role as coordinator
from raftkv.daemons.member import RoleMachine
from raftkv.daemons.monitoring.inspection.hot_keys import HotKeys
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.members import refuse_if_managed
from raftkv.daemons.server.client_connection import ClientConnection, Handlers
from raftkv.daemons.server.dispatch import NOT_BOOTSTRAPPED
from raftkv.daemons.shardkv import role as shardkv
from raftkv.daemons.tasks import Tasks
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.errors import Unavailable
from raftkv.protocol.replies.status import ControllerStatus, CoordinatorStatus, ShardKvStatus
from raftkv.protocol.requests.backups import BackupRequest
from raftkv.protocol.requests.base import Request
from raftkv.protocol.requests.cluster import ChangeMembers, Transfer
from raftkv.protocol.requests.inspection import InspectHot
from raftkv.protocol.requests.nodes import NodesRequest
from raftkv.protocol.requests.pins import SnapshotRelease

ROLE_REQUESTS: dict[str, tuple[type[Request], ...]] = {
    "controller": controller.REQUESTS,
    "coordinator": coordinator.REQUESTS,
    "shardkv": shardkv.REQUESTS,
}
_REFUSALS = {
    "controller": "this controller is waiting for the other controllers to start",
    "coordinator": "this coordinator is waiting for the other coordinators to start",
    "shardkv": "this replica isn't a member of its group yet",
}


def refusing_handlers(
    options: DaemonOptions, machine: RoleMachine, tasks: Tasks, why_idle: Callable[[], str | None]
) -> Handlers:
    """Return handlers that refuse the member's requests, except for the few that need no replica.

    `why_idle()` returns the reason, or None if it is the missing bootstrap.
    """

    def refuse(if_unformed: str, *request: object) -> None:
        raise Unavailable(why_idle() or if_unformed)

    def change_members(client: ClientConnection, request_id: int, request: ChangeMembers) -> None:
        refuse_if_managed(options, request)
        refuse(NOT_BOOTSTRAPPED)

    def nodes(client: ClientConnection, request_id: int, request: NodesRequest) -> None:
        assert isinstance(machine, ShardMapMachine)
        if not answer_locally(options, machine, client, request_id, request):
            refuse(_REFUSALS[options.role])

    handlers: Handlers = {
        **dict.fromkeys(ROLE_REQUESTS[options.role], partial(refuse, _REFUSALS[options.role])),
        **dict.fromkeys((Transfer, BackupRequest), partial(refuse, NOT_BOOTSTRAPPED)),
        ChangeMembers: change_members,
    }
    if isinstance(machine, ShardMapMachine):
        handlers[NodesRequest] = nodes
    elif isinstance(machine, KvMachine):
        handlers[InspectHot] = HotKeys(machine.shards, tasks).handle
        handlers[SnapshotRelease] = lambda client, request_id, request: client.reply(request_id, [])
    return handlers


def unformed_status(role: str) -> ControllerStatus | CoordinatorStatus | ShardKvStatus:
    """Return the role's part of the status, for an empty state machine."""
    if role == "controller":
        return {
            "config_num": 0, "map_time_ms": 0, "shards": [], "backup_age_ms": None, "continuous_backup": None,
            "restoring": False, "coordinators": [], "bypassed": [],
        }  # fmt: skip
    if role == "coordinator":
        return {
            "config_num": 0, "map_time_ms": 0, "shards": [], "level_waits_for": None, "transactions": [], "open": 0,
            "logged_commits": 0, "in_progress": 0,
        }  # fmt: skip
    return {
        "config_num": 0, "map_time_ms": 0, "shards": [], "load": [], "level_waits_for": None, "migrations": [],
        "outgoing": [], "prepared": 0, "in_doubt": [], "locks": [], "explicit_locks": 0, "waiting_for_locks": 0,
    }  # fmt: skip
