"""The limits of the slow log, the timeline's clock, and Redis' SLOWLOG."""

import asyncio
import time

import pytest

from raftkv.client.rpc.deadlines import CancelScope
from raftkv.daemons.monitoring.inspection.slow_log import RECORDS_DEFAULT, RECORDS_PER_S_MAX, SlowLog
from raftkv.daemons.monitoring.inspection.traces import Trace
from raftkv.daemons.replica.timeline import LATE_S, PROBE_S, Timeline
from raftkv.daemons.server.access.logins import Login
from raftkv.machines.shardkv.keys.key_samples import KeySample
from raftkv.protocol.messages import Verb
from raftkv.protocol.users import Permissions
from raftkv.redis.execution.jobs import PipelineJob
from tests.redis.rig import admitted, decoded, many, on_a_leader
from tests.virtual import run_virtual


def test_records_and_log_lines_are_limited(caplog):
    now_s = [0.0]
    slow_log, login = SlowLog("test", 0.1, lambda: now_s[0]), Login("h:1", None, print)
    for now_s[0], count in ((0.0, 5_000), (9.0, 1), (10.0, 1)):
        for _ in range(count):
            slow_log.add_native(Trace(Verb.WRITE, slow_log.clock), login, 0)
    assert (len(slow_log.records), slow_log.records[0].number) == (RECORDS_DEFAULT, RECORDS_PER_S_MAX + 1)
    assert ["; 5000 more since the last such line" in line for line in caplog.messages] == [False, True]


@pytest.mark.parametrize(("disk_s", "blocked_s"), [(0.3, 0.0), (0.001, 0.3), (0.3, 0.3)])
def test_a_blocked_event_loop_is_not_blamed_on_the_disk(disk_s, blocked_s):
    async def main():
        loop, took, jump_s = asyncio.get_running_loop(), [], 0.0
        timeline = Timeline(lambda: False, took.append, lambda: loop.time() + jump_s)
        timeline.sync_began(1)
        jump_s = blocked_s
        await asyncio.sleep(disk_s)
        timeline.synced(1)
        assert sum(took) == pytest.approx(disk_s, abs=PROBE_S + LATE_S)

    run_virtual(main())


def test_slowlog_has_a_slow_command_with_its_key_but_not_its_value():
    async def script(rig):
        connection, transport = rig.connect()
        connection.data_received(many("CLIENT SETNAME worker", "GET fast"))
        await rig.settle()
        connection.data_received(many("SET k private EX 10"))
        await asyncio.sleep(0.3)
        await rig.settle()
        length, [(number, at, took_us, words, _, name)] = await rig.call("SLOWLOG LEN", "SLOWLOG GET")
        assert (length, number, words, name) == (1, 0, [b"SET", b"k", b"... (3 more arguments)"], b"worker")
        assert 300_000 <= took_us < 400_000 and abs(at - time.time()) < 3_600
        login = connection.session.login
        login.hides_txids, login.permissions = True, Permissions({b"other": 1})
        transport.out.clear()
        connection.data_received(many("SLOWLOG GET 1"))
        await rig.settle()
        assert decoded(transport.sent)[-1][0][3][:2] == [b"SET", b"(redacted)"]
        assert await rig.call("SLOWLOG RESET", "SLOWLOG GET -1") == [b"OK", []]

    on_a_leader(script)


def test_config_set_changes_the_threshold_and_the_length():
    async def script(rig):
        assert await rig.call("CONFIG GET slowlog*") == [
            [b"slowlog-log-slower-than", b"100000", b"slowlog-max-len", b"128"]
        ]
        await rig.call("CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 2", "PING", "AUTH secret", "CLIENT ID")
        [entries] = await rig.call("SLOWLOG GET")
        assert [entry[3] for entry in entries] == [[b"CLIENT", b"ID"], [b"AUTH", b"... (1 more arguments)"]]
        off = await rig.call("CONFIG SET slowlog-log-slower-than -1", "SLOWLOG RESET", "PING", "SLOWLOG LEN")
        assert off[-1] == 0
        errors = await rig.call("CONFIG SET slowlog-max-len 1025", "SLOWLOG GET -2")
        assert "between 0 and 1024" in errors[0] and errors[1] == "ERR count should be greater than or equal to -1"

    on_a_leader(script)


def test_a_key_beyond_the_limit_is_not_kept():
    async def script(rig):
        await rig.call("CONFIG SET slowlog-log-slower-than 0", ["WATCH", "k" * 9_000])
        assert (rig.gateway.slow_log.records[0].request, rig.gateway.slow_log.records[0].key) == ("WATCH", None)

    on_a_leader(script)


def test_a_sample_counts_each_answered_command_of_a_forwarded_pipeline():
    commands = [admitted(request) for request in ("INCR a", "GET a", "INCR a", "INCR b", "INCR a")]
    job = PipelineJob(commands, CancelScope(0.0), print)
    assert job.uses([1, b"1", 2]) == [(b"a", True), (b"a", False), (b"a", True)]


def test_a_sample_counts_each_command_of_a_redis_batch():
    async def script(rig):
        samples, sample = rig.executor.local.samples, KeySample()
        samples.leads = True
        samples.active.append(sample)
        for _ in range(20):
            rig.send("INCR hits")
        await rig.settle()
        assert sample.writes.counts == {b"hits": 20} and sample.reads.total < 5

    on_a_leader(script)
