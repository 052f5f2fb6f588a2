"""What a node does when it has no room for a script, or no process, and what signals do to a worker."""

import asyncio
import signal
import socket
import subprocess

import pytest

from raftkv.daemons.tasks import Tasks
from raftkv.protocol.errors import Busy
from raftkv.redis.scripting.messages import Assignment, Done, Failed, framed, read_message
from raftkv.redis.scripting.pool import Pool, ProcessWorker, Worker, spawn
from raftkv.redis.scripting.sources import SOURCE_BYTES_MAX, Sources, sha_of
from raftkv.redis.wire.replies import Refusal


@pytest.mark.long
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
                assert f"can't start a script worker process: {reason}" in str(error)

    asyncio.run(run())


@pytest.mark.long
def test_a_worker_ignores_the_signals_of_its_daemon_and_exits_with_it() -> None:
    process, daemon = spawn()
    with process, daemon, daemon.makefile("rb") as incoming:
        read_message(incoming)
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            process.send_signal(number)
        daemon.sendall(framed(Assignment([], {}, is_cluster=False)))
        assert isinstance(read_message(incoming), Done)
    assert process.returncode == 0


@pytest.mark.parametrize(
    ("number", "is_retryable"), [(signal.SIGKILL, True), (signal.SIGTERM, True), (signal.SIGPROF, False)]
)
def test_a_script_may_be_retried_if_its_worker_was_killed_from_outside(
    number: signal.Signals, is_retryable: bool
) -> None:
    async def run() -> None:
        ours, theirs = socket.socketpair()
        with theirs:  # `sleep` stands for a worker that is still starting, and doesn't ignore SIGTERM yet
            process = subprocess.Popen(["sleep", "600"], stdin=theirs.fileno())
        worker = ProcessWorker(process, *await asyncio.open_unix_connection(sock=ours))
        process.send_signal(number)
        end = await worker.receive()
        worker.kill()
        assert isinstance(end, Failed)
        assert end.is_transient == is_retryable

    asyncio.run(run())
