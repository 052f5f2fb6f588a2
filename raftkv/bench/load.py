"""One load generator process: preloads the keys, sends the requests, and reports their outcomes every second.

    python -m raftkv.bench.load     (internal; started by `processes`)

It reads two JSON lines from standard input: its assignment, then the start signal for all processes. It stops at the
end of standard input. It writes JSON lines to standard output: `connected` (a client's number), `loaded` (keys so far),
`ready`, `second`, `end`, `failed`.
"""

from __future__ import annotations

import asyncio
import gc
import json
import random
import signal
import sys
import time
from bisect import bisect
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate
from math import floor
from typing import Any

from raftkv.bench.generator import Ending, LoadGenerator, Schedule, poisson
from raftkv.bench.plan import Plan, Tally
from raftkv.bench.scenarios import SCENARIOS, Client, KeyMissing, Operation, World
from raftkv.client.kv import RaftKV
from raftkv.client.tasks import gather_ordered
from raftkv.protocol.errors import Denied, NotAuthenticated, OutcomeUnknown, RaftKVError, Unavailable

REPORT_S = 0.2
LAST_REQUESTS_S = 1.0
"""When the load is stopped early, requests in flight get so much time to end."""
CONNECTS_AT_ONCE = 4
"""How many clients connect at a time. Hundreds of concurrent TLS handshakes would saturate the process and time out."""
LOADS_AT_ONCE_MIN = 16
"""So many keys are stored at a time by one process before the measurement, or as many as it has clients if that is
more."""

Say = Callable[[dict[str, Any]], None]


class Load:
    """The load of one process: `clients` that make requests, and the reports of how these ended.

    `say` is called with each message for the process that started this one. `now` is the clock, in seconds.
    """

    def __init__(
        self,
        plan: Plan,
        world: World,
        clients: Sequence[Client],
        process: int,
        say: Say,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._plan = plan
        self._world = world
        self._clients = clients
        self._process = process
        self._say = say
        self._now = now
        self._mix = SCENARIOS[plan.scenario].mix
        self._kinds = list(self._mix)
        self._thresholds = list(accumulate(share for share, _ in self._mix.values()))[:-1]
        """These divide the interval from 0 to 1 among the kinds."""
        self._series: defaultdict[int, defaultdict[str, Tally]] = defaultdict(lambda: defaultdict(Tally))
        self._retries: dict[RaftKV, int] = {}
        """The retries of each SDK client when its last request ended. Clients may share an SDK client."""
        self._measure_s = 0.0

    # ---- before

    async def connect(self) -> bool:
        """Connect the clients to each group. Return False after an error, which the measurement will report."""
        keys = self._world.key_of_each_group()
        return await self._few_at_a_time(lambda client: gather_ordered(map(client.kv.get, keys), len(keys)))

    async def connect_to_coordinators(self) -> None:
        """Make each kind of request once per client, because a transaction may also need the coordinators."""
        for _, operate in self._mix.values():
            if not await self._few_at_a_time(partial(operate, self._world)):
                return

    async def _few_at_a_time(self, request: Callable[[Client], Awaitable[object]]) -> bool:
        async def one(client: Client) -> None:
            with suppress(KeyMissing):  # another process may still be storing its keys
                await request(client)
            self._say({"connected": client.number})

        try:
            await gather_ordered(map(one, self._clients), CONNECTS_AT_ONCE)
        except RaftKVError:
            return False
        return True

    async def load_keys(self) -> None:
        """Store this process's share of the keys. Skip those that have a value of the right size. Raise RaftKVError."""
        plan, world = self._plan, self._world
        numbers = iter(range(self._process, plan.keys, plan.processes))
        rng = random.Random(f"{plan.seed} loading {self._process}")
        loaded, said_s = 0, self._now()

        async def some(client: Client) -> None:
            nonlocal loaded, said_s
            for number in numbers:
                key = world.key(number)
                found = await client.kv.get(key)
                if found is None or len(found.value) != plan.value_bytes:
                    await client.kv.put(key, world.value(rng))
                loaded += 1
                if self._now() - said_s > REPORT_S:
                    said_s = self._now()
                    self._say({"loaded": loaded})

        at_once = max(LOADS_AT_ONCE_MIN, len(self._clients))
        loading = [some(self._clients[position % len(self._clients)]) for position in range(at_once)]
        await gather_ordered(loading, at_once)
        self._say({"loaded": loaded})

    # ---- the measurement

    async def run(self, start_s: float, stop: asyncio.Event) -> Ending:
        """Make requests from `start_s` until the time is up or `stop` is set, and wait until the last have ended."""
        plan = self._plan
        self._measure_s = start_s + plan.warmup_s
        self._retries = {client.kv: client.kv.retries for client in self._clients}
        schedule = None
        if plan.rate is not None:
            rate = plan.rate * len(self._clients) / plan.clients
            schedule = Schedule(poisson(random.Random(f"{plan.seed} arrivals {self._process}"), start_s, rate), rate)
        generator = LoadGenerator(
            self._clients, self._request, schedule, self._measure_s, grace_s=LAST_REQUESTS_S,
            end_s=self._measure_s + plan.duration_s, timeout_s=plan.timeout_s, now=self._now,
        )  # fmt: skip
        reporting = asyncio.get_running_loop().create_task(self._report(stop))
        try:
            ending = await generator.run(start_s, stop)
        finally:
            reporting.cancel()
            await asyncio.wait([reporting])
        if not reporting.cancelled():
            reporting.result()
        self._flush(None)
        return ending

    async def _request(self, client: Client, due_s: float) -> None:
        """Make one request, and count its outcome unless it belongs to the warm-up."""
        kinds, kv = self._kinds, client.kv
        kind = kinds[0] if len(kinds) == 1 else kinds[bisect(self._thresholds, client.rng.random())]
        operate: Operation = self._mix[kind][1]
        failed_attempts = client.failed_attempts
        error: Exception | None = None
        try:
            await operate(self._world, client)
        except (Denied, NotAuthenticated):
            raise  # the rate of refusals is not a measurement
        except (RaftKVError, KeyMissing) as failure:
            error = failure
        ended_s = self._now()
        if retries := kv.retries - self._retries[kv]:
            self._retries[kv] += retries
        if due_s >= self._measure_s:
            tally = self._series[floor(ended_s - self._measure_s)][kind]
            tally.retries += retries
            tally.failed_attempts += client.failed_attempts - failed_attempts
            if error is None:
                tally.done += 1
                tally.latency.record(floor((ended_s - due_s) * 1e9))
            elif isinstance(error, OutcomeUnknown):
                tally.unknown[type(error).__name__] += 1
            else:
                tally.errors[type(error).__name__] += 1
        if error is not None:
            await asyncio.sleep(0)  # a request that is refused without being sent must not block the other clients

    async def _report(self, stop: asyncio.Event) -> None:
        """Send each finished second. If that fails, the parent process is gone: stop the load, and raise."""
        try:
            while True:
                await asyncio.sleep(REPORT_S)
                self._flush(int(self._now() - self._measure_s))
        except Exception:
            stop.set()
            raise

    def _flush(self, below: int | None) -> None:
        """Send the tallies of the seconds before `below` to the process that started this one; all if that is None."""
        for second in sorted(self._series):
            if below is None or second < below:
                kinds = {kind: tally.encode() for kind, tally in self._series.pop(second).items()}
                self._say({"second": second, "kinds": kinds})


def say(message: dict[str, Any]) -> None:
    """Write one line to the process that started this one. Raise BrokenPipeError when that is gone."""
    sys.stdout.write(json.dumps(message) + "\n")
    sys.stdout.flush()


async def work() -> None:
    """Do what the assignment on standard input says, from storing the keys to the message `end`."""
    reader = asyncio.StreamReader(limit=1 << 24)
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    assignment = json.loads(await reader.readline())
    plan = Plan.decode(assignment["plan"])
    process: int = assignment["process"]
    world = World(plan, assignment["owners"], process)
    shared = plan.client() if assignment["share_client"] else None
    clients = [Client(shared or plan.client(), number, plan.seed) for number in plan.clients_of(process)]
    load = Load(plan, world, clients, process, say)
    stop = asyncio.Event()
    loading = loop.create_task(_prepare(load, plan, assignment["preload"]))
    listening = loop.create_task(reader.readline())
    try:
        await asyncio.wait({loading, listening}, return_when=asyncio.FIRST_COMPLETED)
        if not loading.done():
            return  # told to stop
        loading.result()
        line = await listening
        if line:
            gc.collect()
            gc.freeze()  # its pauses would look like those of the cluster
            listening = loop.create_task(reader.readline())
            listening.add_done_callback(lambda _: stop.set())
            ending = await load.run(json.loads(line)["start_s"], stop)
            say({"end": ending.encode()})
    finally:
        for task in (loading, listening):
            task.cancel()
        await asyncio.gather(loading, listening, return_exceptions=True)
        await asyncio.gather(*(kv.close() for kv in {client.kv for client in clients}))


async def _prepare(load: Load, plan: Plan, preload: bool) -> None:
    scenario = SCENARIOS[plan.scenario]
    has_connected = plan.tls is not None and await load.connect()
    if preload and scenario.loads:
        await load.load_keys()
    if has_connected and scenario.by_group:
        await load.connect_to_coordinators()
    say({"ready": True})


def main() -> int:
    """Run the loading process, and return its exit status. An error is reported in the message `failed`."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent process handles it
    try:
        import uvloop

        loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = uvloop.new_event_loop
    except ImportError:
        loop_factory = None
    try:
        with asyncio.Runner(loop_factory=loop_factory) as runner:
            runner.run(work())
    except BrokenPipeError:
        return 1
    except Exception as error:
        text = str(error) if isinstance(error, RaftKVError) else f"{type(error).__name__}: {error}"
        say({"failed": text, "unavailable": isinstance(error, Unavailable)})
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
