"""A new cluster has the addresses of an earlier one, whose clients are still running."""

import asyncio
import shutil

import pytest

from raftkv import RaftKV, RaftKVError, WrongCluster
from raftkv.protocol.messages import Hello, Verb
from raftkv.protocol.transport.channel import Channel
from tests.system.cluster import Cluster
from tests.waiting import HANG_S, wait_until


def test_client_of_an_earlier_cluster_is_refused_although_it_connected_early(tmp_path):
    """The daemon couldn't check the hello, because it didn't know its own cluster yet."""
    cluster = Cluster(tmp_path, replicas=1, controllers=1)
    (replica,), (controller,) = cluster.groups[1], cluster.controllers

    async def ask_before_and_after():
        channel = await Channel.open(replica.address, Hello(cluster_id=b"e" * 16), timeout_s=HANG_S)
        await channel.request(Verb.STATUS, [], timeout_s=HANG_S)
        controller.start()
        wait_until(lambda: "joined cluster" in replica.log())
        with pytest.raises(RaftKVError, match="wrong cluster"):
            await channel.request(Verb.STATUS, [], timeout_s=HANG_S)

    try:
        replica.start()
        replica.wait_ready()
        asyncio.run(ask_before_and_after())
    finally:
        cluster.stop()


def test_client_that_connected_before_its_cluster_existed_refuses_the_next_one(tmp_path):
    cluster = Cluster(tmp_path, replicas=1, controllers=2)

    async def outlive():
        async with RaftKV(cluster.controller_addresses[:1], timeout_s=HANG_S) as kv:
            await kv._cluster.pool.get(cluster.controller_addresses[0], timeout_s=HANG_S)
            cluster.controllers[1].start()
            await kv.ping()
            assert kv._cluster.pool.cluster_id
            cluster.stop()
            for process in cluster.controllers:
                shutil.rmtree(process.data_dir)
            await asyncio.to_thread(cluster.start)
            with pytest.raises(WrongCluster):
                await kv.ping()

    try:
        cluster.controllers[0].start()
        cluster.controllers[0].wait_ready()
        asyncio.run(outlive())
    finally:
        cluster.stop()
