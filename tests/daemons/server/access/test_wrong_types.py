"""No field of any request can end a daemon by having the wrong type, or by being absent."""

import asyncio

import pytest

from raftkv.protocol.errors import ConnectionLost
from raftkv.protocol.messages import Verb
from tests.daemons.server.access.requests import bodies, samples
from tests.daemons.server.access.rig import KEY, SecureRig, daemon_of


@pytest.mark.long
def test_a_daemon_answers_every_request_with_one_wrong_field():
    async def send(channel, verb, body):
        replies = [channel.request(verb, each, timeout_s=5) for each in bodies(verb, body)]
        return await asyncio.gather(*replies, return_exceptions=True)

    with SecureRig(servers=1, coordinators=1) as rig:
        for _, (verb, body) in samples(rig).values():
            group = rig.controllers if verb in (Verb.CONFIG, Verb.CONTROL, Verb.LEVEL, Verb.USERS) else rig.group
            process = rig.leader(rig.cluster.groups[-1] if verb == Verb.COORDINATE else group)
            daemon_of(process).slow_log.threshold_s = 0  # which describes every request
            replies = rig.do(send(rig.open(process, KEY), verb, body))
            assert process.running and not any(isinstance(each, ConnectionLost) for each in replies), (verb, body)
