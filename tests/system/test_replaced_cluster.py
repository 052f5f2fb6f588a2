"""A new cluster has the addresses of an earlier one, whose clients are still running."""

import asyncio

import pytest

from raftkv.protocol.errors import RaftKVError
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
