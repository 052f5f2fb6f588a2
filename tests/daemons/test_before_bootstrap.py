"""What a daemon answers before its group has bootstrapped. `RAFTKV_REWRITE=1` records the answers again."""

import asyncio
import os
import random
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from raftkv.daemons.daemon import Daemon
from raftkv.daemons.environment import Environment
from raftkv.daemons.monitoring.metrics.collector import DaemonCollector
from raftkv.daemons.monitoring.metrics.meters import Meters
from raftkv.daemons.options import DaemonOptions
from raftkv.machines.commands.controller import Join
from raftkv.machines.commands.keys import Put
from raftkv.machines.commands.maintenance import RestoreClose
from raftkv.machines.commands.transactions import TxnAbort
from raftkv.protocol.credentials import ClusterKey
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.messages import Hello, Verb
from raftkv.protocol.replies.nodes import Supervision
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.commands import ControlRequest, RestoreRequest, TxnRequest, WriteRequest
from raftkv.protocol.transport.channel import Channel
from raftkv.redis.listener import RedisListener
from tests.protocol.request_samples import ID, SAMPLES
from tests.storage.fake_disk import FakeDisk
from tests.virtual import run_virtual

RECORDS = Path(__file__).with_name("before_bootstrap")
PEERS = {number: f"127.0.0.1:{7000 + number}" for number in range(3)}
KEY = ClusterKey([b"k" * 32])
VALID_COMMANDS = [
    WriteRequest(Put(0, ID, 1, 1, 0, b"k", b"v", None).encode()),
    TxnRequest(TxnAbort(ID, [0]).encode()),
    ControlRequest(Join(-1, ID, 1, 1, 0, [(1, ["a:1"])]).encode()),
    RestoreRequest(RestoreClose(1, 1, 1).encode()),
]
REQUESTS = [(request, verb, body) for request, verb, body in SAMPLES if verb != Verb.GATEWAY]
REQUESTS += [(request, *encode(request)) for request in VALID_COMMANDS]
VARYING = {"version", "levels", "uptime_s", "unix_ms", "store_id", "free_bytes", "events", "now_ms", "clients"}
"""The fields whose values depend on the release or on chance."""


def options_of(role, setting, folder):
    more = {} if role == "controller" else {"gid": 1, "controllers": ("127.0.0.1:9",)}
    if role == "shardkv" and setting != "anonymous":
        more["redis_listen"] = "127.0.0.1:6379"
    if setting == "node":
        more["supervision"] = Supervision(b"n" * 8, ("127.0.0.1:9",), b"" if role == "controller" else b"c" * 16, True)
    if setting == "anonymous":
        more["cluster_key"] = KEY
    return DaemonOptions(role, 0, PEERS[0], PEERS, str(folder / "data"), **more)


async def reply_to(channel, verb, body):
    try:
        reply = await channel.request(verb, body, timeout_s=30)
    except RaftKVError as error:
        return f"{type(error).__name__}: {error}"
    if isinstance(reply, dict):
        return {name: "…" if name in VARYING else value for name, value in reply.items()}
    return reply


async def redis_replies():
    reader, writer = await asyncio.open_connection("127.0.0.1", 6379)
    for command in ("PING", "GET k", "SET k v", "ROLE", "INFO replication"):
        writer.write(f"{command}\r\n".encode())
        await asyncio.sleep(20)
        with suppress(TimeoutError):
            yield f"Redis {command}: {await asyncio.wait_for(reader.read(1 << 16), 1)}"
    writer.close()


async def answers(options):
    meters = Meters(time.perf_counter)
    engine = partial(meters.engine.engine, cache_bytes=1 << 20)
    disk, gateway = FakeDisk(random.Random(1)), partial(RedisListener, launch_worker=asyncio.Event().wait)
    environment = Environment(disk, engine, pytest.fail, make_gateway=gateway, make_client=meters.requests.client)
    daemon = await Daemon.open(options, environment)
    values = DaemonCollector(daemon, meters).values()
    lines = [f"metrics: {' '.join(values)}"]
    lines.append(f"metered verbs: {[verb for (verb,) in values['raftkv_request_duration_seconds']]}")
    by_reply = {}
    for request, verb, body in REQUESTS:
        for prefix, sent in (("", (verb, body)), ("relayed:", (Verb.RELAY, [int(verb), *body]))):
            channel = await Channel.open(options.address, Hello())
            by_reply.setdefault(str(await reply_to(channel, *sent)), []).append(prefix + type(request).__name__)
            channel.close()
    lines += [f"{reply}\n    {' '.join(names)}" for reply, names in by_reply.items()]
    if options.redis_listen is not None:
        lines += [line async for line in redis_replies()]
    await daemon.abandon()
    meters.disk.close()
    return "".join(f"{line}\n" for line in lines)


@pytest.mark.long
@pytest.mark.parametrize("setting", ["manual", "node", "anonymous"])
@pytest.mark.parametrize("role", ["controller", "shardkv", "coordinator"])
def test_the_answers_are_as_recorded(role, setting, tmp_path):
    (tmp_path / "data").mkdir()
    found, record = run_virtual(answers(options_of(role, setting, tmp_path))), RECORDS / f"{role}-{setting}.txt"
    if os.environ.get("RAFTKV_REWRITE"):
        record.write_text(found)
    assert found == record.read_text()
