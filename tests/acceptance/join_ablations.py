"""Ablations of the rules that make a Join with wrong addresses harmless."""

import pytest

from raftkv.client.admin import joins
from raftkv.client.rpc import routing
from raftkv.daemons.join_addresses import JoinAddresses
from raftkv.daemons.map_follower import MapFollower
from raftkv.machines.control.directory import Directory
from tests.patching import returning, setting


async def do_nothing(*arguments: object, **options: object) -> None:
    pass


def ignore_own_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    decode = routing._fetched
    monkeypatch.setattr(routing, "_fetched", lambda body: decode(body[:10]))


def own_addresses_not_published(monkeypatch: pytest.MonkeyPatch) -> None:
    publish = JoinAddresses.publish
    monkeypatch.setattr(JoinAddresses, "publish", lambda self, latest, is_daemon: publish(self, latest, False))


addresses_not_reported = setting(MapFollower, "_tell_addresses", do_nothing)
earlier_owners_not_tried = setting(routing.Router, "_locate_shards", do_nothing)
responding_addresses_corrected = setting(joins, "find_member", do_nothing)
any_correction_accepted = returning(Directory, "may_correct", True)
