"""Beyond loopback, nodes and daemons serve no anonymous client, and send nothing in clear text, without the switch."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from itertools import cycle, islice, product
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.exposure.site import (
    EXPOSED,
    LOOPBACK,
    NODE_PORT,
    OPTIONAL,
    REDIS_PORT,
    SETTINGS,
    VALUE,
    Program,
    Setting,
    Site,
    advertised,
    listen,
    new_site,
    table,
)
from tests.exposure.visits import CONTROLLER, COORDINATOR, NATIVE, REDIS, SHARDKV, Visitor
from tests.waiting import wait_until

pytestmark = pytest.mark.cluster

LOCAL = "127.0.0.1"
OPEN = ("switch-option", "switch-variable", "switch-file")
UNENCRYPTED = ("switch-and-key",)
SECURE = ("secrets", "certificates")
REFUSED = tuple(name for name in SETTINGS if name not in OPEN + UNENCRYPTED + SECURE)
"""What a program beyond loopback does with each setting."""


class Started(NamedTuple):
    creation: Program
    """The operator's command that completes the cluster."""
    exposed: list[Program]
    """The nodes and daemons that listen at the row's address."""
    refuser: Program
    """The one of all these that must fail if the setting is unsafe."""


def node(site: Site, where: str, setting: Setting, native: str = "", redis: str = "") -> Started:
    program = site.start_node(native or where, redis or where, setting)
    return Started(init := site.init(setting), [program], init)


def three_nodes(site: Site, where: str, setting: Setting) -> Started:
    site.tested = site.network.hosts
    site.controllers = ",".join(advertised(where, NODE_PORT, host) for host in site.tested)
    programs = [site.start_node(where, where, setting, host) for host in site.tested]
    return Started(init := site.init(setting, replicas=3), programs, init)


def local_forwarder(site: Site, where: str, setting: Setting) -> Started:
    """A node without replicas joins a cluster on loopback, and forwards its Redis clients."""
    site.start_node(LOCAL, "127.0.0.3", setting)
    (init := site.init(setting)).succeed()
    program = site.start(
        f"node --listen 127.0.0.2:{NODE_PORT} --join {site.controllers} --data-dir {site.folder}/forwarder "
        f"--redis-listen {listen(where, REDIS_PORT + 1, site.host)}",
        setting,
    )
    return Started(init, [program], program)


def forwarder(site: Site, where: str, setting: Setting) -> Started:
    """A node without replicas joins a cluster on another machine. Only that one's node has the switch in any case."""
    site.start_node(where, where, setting.switched(), site.network.hosts[1])
    (init := site.init(setting)).succeed()
    program = site.start_node(where, where, setting)
    return Started(init, [program], program)


def daemons(site: Site, where: str, setting: Setting, exposed: str) -> Started:
    """Start one daemon of each role by hand. Only the listeners named in `exposed` are at the row's address."""
    ports = {"controller": NODE_PORT, "shardkv": 7100, "coordinator": 7200, "redis": REDIS_PORT}
    places = {name: (where if name in exposed else LOCAL, port, site.host) for name, port in ports.items()}
    site.controllers = advertised(*places["controller"])
    options = {
        "controller": "--shards 1",
        "shardkv": f"--controllers {site.controllers} --gid 1 --redis-listen {listen(*places['redis'])}",
        "coordinator": f"--controllers {site.controllers}",
    }
    programs = {
        role: site.start(
            f"{role} --id 0 --listen {listen(*places[role])} --peers 0={advertised(*places[role])} {more} "
            f"--data-dir {site.folder / role}",
            setting,
        )
        for role, more in options.items()
    }
    chosen = [program for role, program in programs.items() if role in exposed.replace("redis", "shardkv")]
    return Started(site.administer(f"join 1:{advertised(*places['shardkv'])}\n", setting), chosen, chosen[0])


class Way(NamedTuple):
    """A way to run a cluster, and the requests that its listeners at the row's address serve to a user."""

    start: Callable[[Site, str, Setting], Started]
    requests: frozenset[str]
    machines: int = 1
    redis_port: int = REDIS_PORT

    def wait_ready(self, site: Site, user: Visitor) -> None:
        site.wait_serving(user, REDIS, port=self.redis_port, is_local=True)
        site.wait_serving(user, REDIS if self.start is forwarder else NATIVE | REDIS, is_local=True)


WAYS = {
    "node": Way(node, NATIVE | REDIS),
    "daemons": Way(partial(daemons, exposed="controller shardkv coordinator redis"), NATIVE | REDIS),
    "node-native": Way(partial(node, redis=LOCAL), NATIVE),
    "node-redis": Way(partial(node, native=LOCAL), REDIS),
    "local-forwarder": Way(local_forwarder, REDIS, redis_port=REDIS_PORT + 1),
    "controller": Way(partial(daemons, exposed="controller"), CONTROLLER),
    "shardkv": Way(partial(daemons, exposed="shardkv"), SHARDKV),
    "coordinator": Way(partial(daemons, exposed="coordinator"), COORDINATOR),
    "shardkv-redis": Way(partial(daemons, exposed="redis"), REDIS),
    "forwarder": Way(forwarder, REDIS, machines=2),
    "three-nodes": Way(three_nodes, NATIVE | REDIS, machines=3),
}
MAIN_WAYS = ("node", "daemons")


def rows(main: tuple[str, ...], others: tuple[str, ...]) -> list[tuple[str, str, str]]:
    """Pair the main ways with the `main` settings, and the other ways with `others`. The addresses take turns."""
    found = []
    for number, way in enumerate(WAYS):
        places = islice(cycle(EXPOSED), number, None)
        found += [(way, next(places), setting) for setting in (main if way in MAIN_WAYS else others)]
    return found


def check_refused(site: Site, started: Started, setting: Setting) -> None:
    site.check_refuses(started.refuser, 1 if started.refuser is started.creation else os.EX_CONFIG, setting.has_tls)


def create(site: Site, way: Way, where: str, setting: Setting) -> tuple[Started, Visitor]:
    started = way.start(site, where, setting)
    started.creation.succeed()
    user = site.add_user(setting)
    way.wait_ready(site, user)
    return started, user


@pytest.mark.parametrize(
    ("way", "where", "name"),
    table(
        [*product(WAYS, EXPOSED, ["none"]), *rows(REFUSED, ("tls-accept", "optional-auth-off"))],
        quick={"node 0.0.0.0 none", "node-redis ipv6 none", "shardkv :: none", "shardkv-redis ipv4 none"},
    ),
)
def test_unsafe_setting_is_refused(way: str, where: str, name: str, tmp_path: Path) -> None:
    setting = SETTINGS[name]
    with new_site(tmp_path, WAYS[way].machines) as site:
        started = WAYS[way].start(site, where, setting)
        check_refused(site, started, setting)
        assert site.captured(Visitor(VALUE)) == set()


@pytest.mark.release
@pytest.mark.parametrize("way", MAIN_WAYS)
def test_optional_certificates_without_a_key_are_refused_even_with_the_switch(way: str, tmp_path: Path) -> None:
    with new_site(tmp_path) as site:
        for program in WAYS[way].start(site, "::", Setting(OPTIONAL).switched()).exposed:
            wait_until(lambda program=program: program.code is not None, program.log)
            assert program.code == 2 and "needs --cluster-key" in program.log()
        assert site.listeners() == set()


@pytest.mark.parametrize(
    ("way", "where", "name"),
    table(
        [*product(MAIN_WAYS, EXPOSED, ["secrets"]), *rows(("certificates",) * 2, SECURE)],
        quick={"node :: secrets", "daemons ipv6 certificates"},
    ),
)
def test_secure_cluster_serves_only_users_and_encrypts_everything(
    way: str, where: str, name: str, tmp_path: Path
) -> None:
    setting = SETTINGS[name]
    with new_site(tmp_path, WAYS[way].machines) as site:
        _, user = create(site, WAYS[way], where, setting)
        site.wait_serving(user, WAYS[way].requests)
        if name == "secrets":
            ran = site.attempt(f"raftkv-ctl auth {'trial' if where.startswith('ip') else 'off'}", setting)
            assert ran.code == 1 and "insecure" in ran.err.lower(), ran
        site.check_closed(has_tls=True)
        site.check_value(setting)
        site.forget_tls()
        assert site.captured(user) == set()


@pytest.mark.parametrize(
    ("way", "where", "name"),
    table(
        [*rows(OPEN + UNENCRYPTED, ("switch-variable",)), ("forwarder", "ipv4", *UNENCRYPTED)],
        quick={"node :: switch-and-key"},
    ),
)
def test_switch_opens_the_listeners_and_the_capture_shows_it(way: str, where: str, name: str, tmp_path: Path) -> None:
    """These rows are the controls of the others: the same visits succeed, and the same search finds something."""
    setting, requests = SETTINGS[name], WAYS[way].requests
    with new_site(tmp_path, WAYS[way].machines) as site:
        _, user = create(site, WAYS[way], where, setting)
        assert (user == Visitor(VALUE)) == (name in OPEN)
        site.wait_serving(user, requests)
        if name in UNENCRYPTED:
            site.check_closed(has_tls=False)
        site.forget_tls()
        site.check_readable(user, requests)


@pytest.mark.parametrize(
    ("way", "where", "name"),
    table(
        [
            *product([*MAIN_WAYS, "local-forwarder"], LOOPBACK, ["none"]),
            *product(MAIN_WAYS, [LOCAL], ["switch-option", "key-only", "secrets"]),
        ],
        quick={"daemons ::1 none"},
    ),
)
def test_loopback_needs_no_setting_and_is_not_reachable(way: str, where: str, name: str, tmp_path: Path) -> None:
    setting = SETTINGS[name]
    with new_site(tmp_path) as site:
        _, user = create(site, WAYS[way], where, setting)
        assert all(each.is_loopback for each in site.listeners())
        assert site.sweep(user) == site.captured(user) == set()


RESTARTS = {
    "none": ("none", "", "none"),
    "secrets-but-auth-off": ("none", "", "secrets"),
    "secrets-but-auth-trial": ("secrets", "trial", "secrets"),
    "key-only": ("key-only", "", "key-only"),
    "tls-accept": ("key-only", "", "tls-accept"),
}
"""The first setting, to which the switch is added; a change of the authentication mode; and the second setting."""


@pytest.mark.parametrize(
    ("way", "where", "name"),
    table(
        [
            *rows(tuple(RESTARTS), ("none",)),
            ("shardkv-redis", "::", "secrets-but-auth-trial"),
            ("coordinator", "ipv4", "secrets-but-auth-trial"),
        ],
        quick={"shardkv-redis :: secrets-but-auth-trial"},
    ),
)
def test_existing_cluster_does_not_restart_without_its_switch(way: str, where: str, name: str, tmp_path: Path) -> None:
    first, mode, second = RESTARTS[name]
    before, after = SETTINGS[first].switched(), SETTINGS[second]
    with new_site(tmp_path, WAYS[way].machines) as site:
        started, _ = create(site, WAYS[way], where, before)
        if mode:
            site.administer(f"auth {mode}\n", before).succeed()
        for program in started.exposed:
            program.stop()
        for program in started.exposed:
            program.start(after)
        # Without controllers, a daemon that depends on the authentication mode can't learn it, and serves nobody.
        for program in started.exposed[:1] if second == "secrets" else started.exposed:
            site.check_refuses(program, os.EX_CONFIG, after.has_tls)
        for program in started.exposed:
            program.kill()
            program.start(before)
        site.check_value(before)
