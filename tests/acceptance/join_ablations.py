"""Ablations of the rules that make a Join with wrong addresses harmless."""

import pytest

from raftkv.client.admin import joins
from raftkv.client.rpc import routing
from raftkv.daemons.controller.join_addresses import JoinAddresses
from raftkv.daemons.remote.map_follower import MapFollower
from raftkv.machines.addresses import Groups
from raftkv.machines.controller.directory import Directory
from raftkv.machines.shard_map import ShardMap
from tests.patching import Patch, returning, setting


async def do_nothing(*arguments: object, **options: object) -> None:
    pass


def ignore_own_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Read only those items of the controllers' replies that a client of the wire protocol knows."""
    decode = routing._fetched
    monkeypatch.setattr(routing, "_fetched", lambda body: decode(body[:10]))


def publishing_only(to_daemons: bool) -> Patch:
    publish = JoinAddresses.publish

    def replacement(self: JoinAddresses, latest: ShardMap, is_daemon: bool) -> tuple[ShardMap, Groups]:
        return publish(self, latest, is_daemon) if is_daemon == to_daemons else (latest, {})

    return setting(JoinAddresses, "publish", replacement)


addresses_not_reported = setting(MapFollower, "_tell_addresses", do_nothing)
earlier_owners_not_tried = setting(routing.Router, "_locate_shards", do_nothing)
responding_addresses_corrected = setting(joins, "find_member", do_nothing)
any_correction_accepted = returning(Directory, "may_correct", True)
