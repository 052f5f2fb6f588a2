"""What CLIENT INFO, MEMORY USAGE, ROLE and WAIT report."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftkv.machines.records import Found
from raftkv.protocol.limits import VALUE_BYTES_MAX
from raftkv.redis.commands.memory import SAMPLES_MAX
from raftkv.redis.execution.edits import PageCache
from raftkv.redis.execution.view import View
from tests.redis.rig import RedisRig, admitted, many, on_a_leader


def fields_of(line: bytes) -> dict[str, str]:
    return dict(field.split("=") for field in line.decode().split())


def test_client_list_reports_the_socket_and_its_buffers() -> None:
    async def script(rig: RedisRig) -> None:
        connection, transport = rig.connect()
        transport.socket = SimpleNamespace(fileno=lambda: 17)
        connection.data_received(many("CLIENT SETNAME me", "MULTI", "SET k v") + b"GET unfini")
        [listed] = await rig.call(f"CLIENT LIST ID {connection.session.id}")
        fields, unread = fields_of(listed), len(transport.sent)
        queued = connection.session.multi.held_bytes
        expected = fields_of(
            b"fd=17 name=me flags=x multi=1 qbuf=10 argv-mem=0 multi-mem=%d omem=%d tot-mem=%d events=rw cmd=set"
            % (queued, unread, 10 + queued + unread)
        )
        assert {name: fields[name] for name in expected} == expected
        own = fields_of((await rig.call("CLIENT INFO"))[0])
        assert (own["cmd"], own["argv-mem"], own["flags"], own["events"]) == ("client|info", "10", "N", "r")

    on_a_leader(script)


def usage_after(*commands: str | list[bytes], options: str = "") -> tuple[int | None, int]:
    """Return the reply to MEMORY USAGE, and the bytes that it has read."""
    view = View({b"key": Found(None, 0)}, PageCache().get)
    for command in commands:
        admitted(command).execute(view)
    reply = admitted(f"MEMORY USAGE key{options}").execute(view)
    return reply, 0 if view.read_budget is None else view.read_budget.sent_bytes


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 100, 2_000])
@pytest.mark.parametrize(
    ("form", "element_bytes"),
    [("RPUSH key {}", 5), ("SADD key {}", 5), ("HSET key {} abc", 8), ("ZADD key 1 {}", 13), ("XADD key {} f v", 18)],
)
def test_memory_usage_extrapolates_from_a_bounded_sample(form: str, element_bytes: int, count: int) -> None:
    commands = [form.format(10_000 + number) for number in range(count)]
    for options in ("", " SAMPLES 0"):
        size_bytes, read_bytes = usage_after(*commands, options=options)
        assert size_bytes == 3 + count * element_bytes and read_bytes <= SAMPLES_MAX * 32


def test_memory_usage_of_other_keys() -> None:
    assert usage_after()[0] is None
    assert usage_after("SET key value")[0] == 8
    assert usage_after("XADD key 1 f v", "XDEL key 1")[0] == 3
    assert [usage_after("RPUSH key a bbb", options=f" SAMPLES {samples}")[0] for samples in (1, 2)] == [5, 7]
    large = [b"RPUSH", b"key", bytes(VALUE_BYTES_MAX)]
    assert usage_after(*[large] * 10) == (3 + 10 * VALUE_BYTES_MAX, VALUE_BYTES_MAX)


@pytest.mark.parametrize(("replicas", "followers"), [(1, 0), (2, 1), (3, 1), (5, 1)])
def test_wait_counts_the_followers_in_the_smallest_majority(replicas: int, followers: int) -> None:
    """This node's own group has three voters, although the shard map still lists five."""

    async def script(rig: RedisRig) -> None:
        rig.role.machine.groups.update({1: ("a:1",) * 5, 2: ("b:1",) * replicas})
        assert await rig.call("WAIT 0 0", "WAIT 9 0") == [followers] * 2

    on_a_leader(script)


def test_every_node_is_a_master_outside_of_cluster_mode() -> None:
    async def script(rig: RedisRig) -> None:
        await rig.become_follower()
        assert await rig.call("ROLE") == [[b"master", rig.role.replica.applied_index, []]]

    on_a_leader(script)
