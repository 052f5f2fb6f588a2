"""Link and connection faults: delays, packet loss, resets, half-open connections and garbage input."""

from __future__ import annotations

import asyncio

from raftkv.protocol.messages import Hello, encode_hello, encode_request
from raftkv.sim.nemesis.nemesis import Nemesis
from raftkv.sim.nemesis.table import Undo, an_instant, fault, lasting, long_enough, nothing
from raftkv.sim.network import cut_between


@fault
def clog(nemesis: Nemesis) -> Undo | None:
    """A fifth of the links is slow."""
    network = nemesis.cluster.world.network
    hosts = nemesis.cluster.all_hosts
    pairs = [(a, b) for a in hosts for b in hosts if a != b and nemesis.rng.random() < 0.2]
    extra_s = nemesis.rng.choice((0.01, 0.05, 0.3, 1.0))
    nemesis.say(f"{len(pairs)} links are {extra_s:g} s slower")
    for a, b in pairs:
        network.link(a, b).extra_s = extra_s

    def undo() -> None:
        for a, b in pairs:
            network.link(a, b).extra_s = 0.0

    return undo


@lasting(long_enough)
def late_answers(nemesis: Nemesis) -> Undo | None:
    """A leader hears its followers later and later, by 2 s and more in the end. Then they no longer hear the leader."""
    cluster = nemesis.cluster
    network = cluster.world.network
    group = nemesis.some_group()
    leader = group.leader()
    if leader is None:
        return None
    followers = [host for host in group.hosts if host != leader.host]
    links = [network.link(host, leader.host) for host in followers]
    nemesis.say(f"answers to {leader.host} are late, and later it is not heard")
    mends: list[Undo] = []
    steps = 10
    over = False

    def slower(step: int) -> None:
        if over:
            return
        for link in links:
            link.extra_s = 0.2 * step
        if step < steps:
            cluster.world.scheduler.after(0.5, slower, step + 1)
        else:
            mends.append(cut_between(network, [leader.host], followers, one_way=True))

    def undo() -> None:
        nonlocal over
        over = True
        for link in links:
            link.extra_s = 0.0
        for mend in mends:
            mend()

    slower(1)
    return undo


@fault
def lossy(nemesis: Nemesis) -> Undo | None:
    """Some links lose segments, which arrive late because TCP sends them again."""
    network = nemesis.cluster.world.network
    hosts = nemesis.cluster.all_hosts
    pairs = [(a, b) for a in hosts for b in hosts if a != b and nemesis.rng.random() < 0.3]
    loss = nemesis.rng.choice((0.02, 0.1, 0.3))
    nemesis.say(f"{len(pairs)} links lose {loss:.0%}")
    for a, b in pairs:
        network.link(a, b).loss = loss

    def undo() -> None:
        for a, b in pairs:
            network.link(a, b).loss = 0.0

    return undo


@lasting(an_instant)
def reset(nemesis: Nemesis) -> Undo | None:
    """Some connections are reset, and what is under way on them is lost."""
    network = nemesis.cluster.world.network
    connections = network.connections()
    if not connections:
        return None
    count = min(len(connections), nemesis.rng.choice((1, 3, 10)))
    nemesis.say(f"reset {count} connections")
    for transport in nemesis.rng.sample(connections, count):
        network.reset(transport)
    return nothing


@fault
def half_open(nemesis: Nemesis) -> Undo | None:
    """Some connections carry nothing any more, and neither end is told."""
    network = nemesis.cluster.world.network
    connections = network.connections()
    if not connections:
        return None
    count = min(len(connections), nemesis.rng.choice((1, 3, 6)))
    nemesis.say(f"{count} connections are half-open")
    for transport in nemesis.rng.sample(connections, count):
        network.half_open(transport)
    return nothing


@lasting(an_instant)
def hostile_bytes(nemesis: Nemesis) -> Undo | None:
    """A stranger sends nonsense, alone or after a proper hello. That may end its own connection, and nothing else."""
    cluster = nemesis.cluster
    process = nemesis.some_process()
    if process is None:
        return None
    rng = nemesis.rng
    data = rng.choice(
        (
            rng.randbytes(rng.randint(1, 2000)),
            (rng.randint(0, 1 << 32) % (1 << 32)).to_bytes(4, "big") + rng.randbytes(100),
            encode_hello(Hello.of_client(b"")) + rng.randbytes(rng.randint(1, 300)),
            encode_hello(Hello.of_client(b"")) + encode_request(1, rng.randint(0, 9), [rng.randbytes(20), -1, [[]]]),
            encode_hello(Hello.of_client(b""))[: rng.randint(1, 20)],
        )
    )
    host, port = process.host, process.options.address.rpartition(":")[2]
    nemesis.say(f"a stranger sends {len(data)} bytes of nonsense to {host}")
    cluster.probes.hit("hostile bytes sent")

    async def send() -> None:
        loop = asyncio.get_running_loop()
        try:
            transport, _ = await loop.create_connection(asyncio.Protocol, host, int(port))
        except OSError:
            return
        transport.write(data)
        await asyncio.sleep(5)
        transport.close()

    cluster.stranger(send)
    return nothing
