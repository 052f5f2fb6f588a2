"""A fake cluster in a thread of its own, for what doesn't run in its loop: programs, and the SDK without await."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable

from raftkv.protocol.messages import Verb
from tests.client.fakes import Asked, FakeCluster, on_verb
from tests.waiting import HANG_S, wait_until


class Served:
    """A fake cluster in a thread of its own."""

    def __init__(self, cluster: FakeCluster | None = None) -> None:
        self.cluster = cluster or FakeCluster()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self.cluster.start(), self._loop).result(HANG_S)

    def do(self, action: Callable[[], object]) -> None:
        async def run() -> None:
            action()

        asyncio.run_coroutine_threadsafe(run(), self._loop).result(HANG_S)

    def clear_rules(self) -> None:
        for server in self.cluster.servers:
            server.rules.clear()

    @property
    def hellos(self) -> int:
        """How many connections have been made so far."""
        return sum(len(server.hellos) for server in self.cluster.servers)

    def restart_groups(self) -> None:
        async def start() -> None:
            for servers in self.cluster.groups.values():
                for server in servers:
                    await server.start()

        asyncio.run_coroutine_threadsafe(start(), self._loop).result(HANG_S)

    def stop(self) -> None:
        async def stop() -> None:
            self.cluster.stop()
            while any(server.connections for server in self.cluster.servers):
                await asyncio.sleep(0)

        asyncio.run_coroutine_threadsafe(stop(), self._loop).result(HANG_S)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


class Held:
    """Requests of one kind, which the servers keep until `answer`."""

    def __init__(self, served: Served, verb: Verb) -> None:
        self._served = served
        self.asked: list[Asked] = []
        for gid in (1, 2):
            served.cluster.everywhere(gid, on_verb(verb, self._hold))

    def _hold(self, asked: Asked) -> bool:
        self.asked.append(asked)
        return True

    def wait_for(self, count: int) -> None:
        wait_until(lambda: len(self.asked) >= count)

    def answer(self) -> None:
        def answer() -> None:
            for servers in self._served.cluster.groups.values():
                for server in servers:
                    server.rules.clear()
            for asked in self.asked:
                asked.server.answer(asked)

        self._served.do(answer)
