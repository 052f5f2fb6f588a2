"""A Join with wrong addresses makes no key unreadable, and can be corrected or cancelled.

The daemons, the SDK and the commands of `raftkv-ctl` run in the simulator. The last test disables each rule in turn.
"""

import asyncio
import dataclasses
from functools import partial

import pytest

from raftkv.cli.ctl.status.command import cluster_health
from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.interpreter.oneshot import execute
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.session import Session, Settings
from raftkv.cli.interpreter.words import split_words
from raftkv.daemons.remote.map_follower import MapFollower
from raftkv.protocol.errors import BadRequest, GroupExists, RaftKVError
from raftkv.sim.cluster import shards_of
from raftkv.sim.process import DaemonProcess
from tests.acceptance.join_ablations import (
    addresses_not_reported,
    any_correction_accepted,
    do_nothing,
    earlier_owners_not_tried,
    ignore_own_addresses,
    publishing_only,
    responding_addresses_corrected,
)
from tests.acceptance.kv_rig import Rig
from tests.cli.fakes import Shell
from tests.patching import is_crash

pytestmark = pytest.mark.long

KEYS = [b"%d" % number for number in range(20)]


def at(host, port=7000):
    return tuple(f"{host}{number}:{port}" for number in range(3))


OWN, PUBLISHED, WRONG_PORTS, WRONG_HOSTS = at("g2r"), at("public"), at("g2r", 7001), at("nowhere")
TYPOS = {
    "ports": WRONG_PORTS,
    "hosts": WRONG_HOSTS,
    "one of three": (*OWN[:2], WRONG_PORTS[2]),
    "another group": at("g1r"),
    "a controller": ("c0:7000",),
    "a silent program": ("k0:80",),
    "a web server": ("k0:81",),
}
each_typo = pytest.mark.parametrize("typo", TYPOS.values(), ids=TYPOS)


class WebServer(asyncio.Protocol):
    def connection_made(self, transport):
        transport.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        transport.close()


class JoinRig(Rig):
    """Group 1 has all keys. Group 2 hasn't joined, and runs if `is_started`."""

    def __init__(self, is_started=True, **options):
        super().__init__(3, 1, groups=2, coordinators=1, **options)
        self.admin = self.clerk(10)
        self.admin.do(self._run_other_programs())
        self.join_at(at("g1r"), gid=1)
        for key in KEYS:
            self.admin.do(self.admin.kv.put(key, key))
        if is_started:
            self.start_group()

    def _start(self, join):
        for process in self.cluster.daemons:
            if process not in self.servers:
                process.start()

    async def _run_other_programs(self):
        await asyncio.get_running_loop().create_server(asyncio.Protocol, "k0", 80)
        await asyncio.get_running_loop().create_server(WebServer, "k0", 81)

    def start_group(self):
        for process in self.servers:
            process.start()
        self.sleep(3)

    def publish_ports(self):
        """Make PUBLISHED lead to group 2, but only for clients."""
        look_up = self.network.look_up
        self.network.look_up = lambda source, name: look_up(
            source, name.replace("public", "g2r") if source.startswith("k") else name
        )

    def join_at(self, addresses, gid=2):
        return self.admin.do(self.admin.controllers.join({gid: addresses}))

    def query(self, num=None):
        return self.admin.do(self.admin.controllers.query(num))

    def joined_with(self):
        return self.query(self.query().num).groups[2]

    def command(self, line):
        shell = Shell("raftkv-ctl")
        shell.fakes.controllers_client = self.admin.controllers
        session = Session(Settings("raftkv-ctl", self.cluster.controllers), shell.fakes)
        return execute(session, shell.printer, parse(shell.table, split_words(line.encode()), environment={}).call())

    def ctl(self, line):
        async def run():
            try:
                return await self.command(line)
            except (LocalFailure, UsageError) as failure:
                return failure

        outcome = self.admin.do(run(), 60)
        if outcome is not ExitCode.DONE:
            raise outcome

    def health(self):
        return self.admin.do(cluster_health(self.admin.controllers, self.cluster.controllers, 5))

    def wait_for_migration(self):
        self.wait_until(lambda: len(shards_of(self.leader()).shards.serving) == 5, "migration", 20)

    def check_keys(self):
        """A client with a cached map and a new one read all keys, and write them in one transaction."""

        async def check(kv):
            assert await kv.count() == len(KEYS)
            assert [(await kv.get(key)).value for key in KEYS] == KEYS
            await kv.run_transaction(rewrite)

        async def rewrite(txn):
            for key in KEYS:
                await txn.put(key, key)

        for clerk in (self.admin, self.clerk(10)):
            clerk.do(check(clerk.kv), 60)


def join_line(addresses, gid=2):
    return f"Join {gid}:{','.join(addresses)}"


@each_typo
def test_keys_stay_readable_and_a_second_join_corrects_the_typo(typo):
    with JoinRig() as rig:
        mistyped = rig.join_at(typo)
        rig.check_keys()
        rig.wait_for_migration()
        rig.check_keys()
        with pytest.raises(GroupExists):
            rig.join_at(typo)
        assert rig.join_at(OWN) == mistyped + 1
        assert rig.joined_with() == OWN and rig.query().owners == rig.query(mistyped).owners
        for repeated in (OWN, OWN[::-1], typo):
            with pytest.raises(GroupExists):
                rig.join_at(repeated)
        rig.check_keys()


@each_typo
def test_typo_before_the_group_has_started(typo):
    with JoinRig(is_started=False) as rig:
        rig.join_at(typo)
        rig.check_keys()
        rig.start_group()
        rig.wait_for_migration()
        rig.check_keys()


def test_corrected_join_completes_when_the_group_starts():
    with JoinRig(is_started=False) as rig:
        rig.join_at(WRONG_PORTS)
        with pytest.raises(LocalFailure, match="3 is committed, but 5 shards of 10 have not migrated"):
            rig.ctl(f"{join_line(OWN)} 1:{','.join(at('g1r'))} --timeout 1")
        assert rig.joined_with() == OWN
        rig.start_group()
        rig.wait_for_migration()
        rig.check_keys()


def test_group_that_cannot_raise_its_version_is_found(monkeypatch):
    with JoinRig(is_started=False) as rig:
        monkeypatch.setattr(
            MapFollower, "_follow_cluster_version", do_nothing
        )  # as if a replica had died after the bootstrap
        rig.start_group()
        rig.join_at(WRONG_PORTS)
        rig.sleep(3)
        assert rig.query().groups[2] == OWN


def test_leave_cancels_the_join_and_a_gid_alone_joins_again():
    with JoinRig() as rig:
        rig.ctl(join_line(WRONG_HOSTS))
        rig.check_keys()
        rig.ctl("Leave 2")
        rig.check_keys()
        rig.ctl("Plan Join 2")
        rig.ctl("Join 2")
        assert rig.joined_with() == OWN
        with pytest.raises(GroupExists):
            rig.ctl("Join 2")
        with pytest.raises(UsageError, match="nor the gid of a group that has left"):
            rig.ctl("Join 3")


def test_client_of_the_wire_protocol_reads_after_mistyped_ports(monkeypatch):
    ignore_own_addresses(monkeypatch)
    with JoinRig() as rig:
        rig.join_at(WRONG_PORTS)
        rig.wait_for_migration()
        rig.check_keys()


@pytest.mark.parametrize("is_sdk", [True, False])
def test_published_ports_that_only_clients_reach_are_kept(is_sdk, monkeypatch):
    if not is_sdk:
        ignore_own_addresses(monkeypatch)
    with JoinRig() as rig:
        rig.publish_ports()
        rig.ctl(join_line(PUBLISHED))
        rig.check_keys()
        with pytest.raises(GroupExists):
            rig.join_at(OWN)
        health = rig.health()
        assert rig.query().groups[2] == PUBLISHED and not health.problems and "Join" not in str(health.warnings)
        rig.ctl("Leave 2")
        if is_sdk:
            rig.ctl("Join 2")
            assert rig.joined_with() == PUBLISHED


def test_typo_is_corrected_to_published_ports():
    with JoinRig() as rig:
        rig.publish_ports()
        rig.ctl(join_line(at("public", 7001)))
        rig.ctl(join_line(PUBLISHED))
        assert rig.query().groups[2] == PUBLISHED


def test_status_names_the_correction_after_an_interrupted_join():
    async def interrupt(command):
        task = asyncio.ensure_future(command)
        await rig.admin.controllers.wait_beyond(1)
        assert task.cancel()

    with JoinRig() as rig:
        rig.admin.do(interrupt(rig.command(join_line(WRONG_PORTS))))
        rig.ctl("Wait")
        (controller,) = rig.cluster.groups[0].processes
        controller.kill()
        controller.start()
        rig.sleep(2)
        rig.check_keys()
        health = rig.health()
        assert f"`raftkv-ctl {join_line(OWN)}`" in str(health.warnings) and "recovery" not in str(health)
        with pytest.raises(BadRequest, match="group 2 responds at g2r"):
            rig.admin.do(rig.admin.controllers.foresee_loss([2]))
        rig.ctl(join_line(OWN))
        assert "Join" not in str(rig.health())


@pytest.mark.parametrize("addresses", [OWN, at("g1r")])
def test_wrong_gid_is_refused_or_can_be_cancelled(addresses):
    with JoinRig() as rig:
        with pytest.raises(LocalFailure, match="can't be a replica of group 3"):
            rig.ctl(join_line(addresses, gid=3))
        rig.join_at(addresses, gid=3)
        rig.check_keys()
        with pytest.raises(LocalFailure, match="group 3 has no reachable leader"):
            rig.ctl("Wait --timeout 1")
        notices = str(rig.health().notices)
        assert "cancel its Join with `raftkv-ctl Leave 3`" in notices and "recovery" not in notices
        rig.ctl("Leave 3")
        rig.check_keys()


@pytest.mark.parametrize("joined", [OWN, WRONG_PORTS])
def test_empty_group_cannot_take_over_from_one_that_is_down(joined):
    with JoinRig() as rig:
        rig.join_at(joined)
        rig.wait_for_migration()
        for process in rig.servers:
            process.kill()
        options = dataclasses.replace(rig.servers[0].options, listen="empty:7000", peers={0: "empty:7000"})
        empty = DaemonProcess(rig.cluster.world, "empty", options, rig.cluster.failed, lambda process: None)
        empty.start()
        try:
            rig.sleep(2)
            for addresses in (["empty:7000"], [*OWN[:2], "empty:7000"], WRONG_HOSTS):
                with pytest.raises(GroupExists, match="these aren't the addresses of its members"):
                    rig.join_at(addresses)
            assert "`raftkv manual recovery`" in str(rig.health().notices)
            rig.start_group()
            rig.check_keys()
        finally:
            empty.dispose()


@pytest.mark.parametrize("line", ["Replace 1/2 g1r2:7001", "Replace 1/2 g2r2:7000", "Add 1/3=k0:81", "Add 1/3=c0:7000"])
def test_membership_change_with_a_wrong_address_is_refused(line):
    with JoinRig() as rig:
        with pytest.raises(LocalFailure, match=line.replace("=", " ").split()[-1]):
            rig.ctl(line)
        assert rig.query().groups[1] == at("g1r") and not rig.health().problems


ABLATIONS = {
    "clients ignore the own addresses": (
        ignore_own_addresses,
        lambda _: test_typo_before_the_group_has_started(WRONG_HOSTS),
        "group 2",
    ),
    "daemons get the joined addresses": (
        publishing_only(to_daemons=False),
        lambda _: test_leave_cancels_the_join_and_a_gid_alone_joins_again(),
        "did not end within 60 s",  # the coordinators never reach group 2
    ),
    "clients of the wire protocol get the joined addresses": (
        publishing_only(to_daemons=True),
        test_client_of_the_wire_protocol_reads_after_mistyped_ports,
        "group 2",
    ),
    "a new group reports no addresses": (
        addresses_not_reported,
        test_group_that_cannot_raise_its_version_is_found,
        "g2r0:7001",
    ),
    "no earlier owner is tried": (
        earlier_owners_not_tried,
        lambda _: test_wrong_gid_is_refused_or_can_be_cancelled(OWN),
        "not a replica of group 3",
    ),
    "responding addresses are corrected": (
        responding_addresses_corrected,
        partial(test_published_ports_that_only_clients_reach_are_kept, True),
        "DID NOT RAISE",
    ),
    "a correction may name another group": (
        any_correction_accepted,
        lambda _: test_empty_group_cannot_take_over_from_one_that_is_down(OWN),
        "DID NOT RAISE",
    ),
}


@pytest.mark.release
@pytest.mark.parametrize(("disable", "test", "symptom"), ABLATIONS.values(), ids=ABLATIONS)
def test_each_rule_is_needed(disable, test, symptom, monkeypatch):
    disable(monkeypatch)
    with pytest.raises((RaftKVError, AssertionError, pytest.fail.Exception), match=symptom) as noticed:
        test(monkeypatch)
    assert not is_crash(noticed.value)
