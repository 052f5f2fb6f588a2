"""What a node does when it has no room for a script, or no process."""

import asyncio

import pytest

from raftkv.daemons.redis.replies import Refusal
from raftkv.daemons.redis.scripts.pool import Pool, Worker
from raftkv.daemons.redis.scripts.sources import SOURCE_BYTES_MAX, Sources, sha_of
from raftkv.daemons.tasks import Tasks
from raftkv.protocol.errors import Busy


def test_no_loaded_script_makes_room_for_another() -> None:
    sources = Sources()
    *fitting, last = (bytes([number]) * SOURCE_BYTES_MAX for number in range(64))
    for source in fitting:
        sources.load(source)
    with pytest.raises(Refusal, match="use SCRIPT FLUSH"):
        sources.load(last)
    assert len(sources) == 63
    sources.note(sha_of(last), last)
    assert not sources.keep(sha_of(last))
    sources.clear()
    sources.load(last)
    assert sources.keep(sha_of(last))


def test_all_who_wait_hear_why_no_worker_starts_and_the_next_one_tries_again() -> None:
    async def run() -> None:
        async def launch() -> Worker:
            raise OSError(reason)

        pool = Pool(launch, Tasks(lambda name, error: pytest.fail(repr(error))))
        for reason in ("no memory", "too many open files"):
            for error in await asyncio.gather(pool.borrow(), pool.borrow(), return_exceptions=True):
                assert isinstance(error, Busy)
                assert f"no process for scripts can be started: {reason}" in str(error)

    asyncio.run(run())
