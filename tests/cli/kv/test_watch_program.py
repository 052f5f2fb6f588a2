"""Running the COMMAND of `Watch` for one event."""

import asyncio
import os
import select
from types import SimpleNamespace

import pytest

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.words import split_words
from raftkv.cli.kv import watch_program
from raftkv.cli.kv.jobs import job
from raftkv.cli.kv.jobs.processes import children_of
from raftkv.cli.kv.watch import WATCH
from raftkv.cli.kv.watch_events import WatchEvent
from tests.waiting import HANG_S

LARGE = bytes(range(256)) * 4096
SHOW = 'printf "%s|%s|%s|" "$RAFTKV_EVENT" "$RAFTKV_REVISION" "$RAFTKV_KEY"; cat'


async def run_program(program, event):
    session = SimpleNamespace(one_shot=True, settings=SimpleNamespace(program="raftkv-kv"))
    with job.wrapping(session, Call(WATCH, (), program=program)) as wrapper:
        await watch_program.run_program(wrapper, event, lambda: None)


def running(script, event):
    return run_program([b"sh", b"-c", script.encode()], event)


@pytest.fixture(autouse=True)
def only_the_command_is_reaped(monkeypatch):
    """Other tests' fixtures need the statuses of their own children."""
    waitpid, others = os.waitpid, {each.pid for each in children_of(os.getpid())}

    def wait_for_new_child(pid, options):
        pids = {each.pid for each in children_of(os.getpid())} - others if pid == -1 else [pid]
        return next((found for each in pids if (found := waitpid(each, options))[0]), (0, 0))

    monkeypatch.setattr(os, "waitpid", wait_for_new_child)


def put(key=b"k", value=LARGE):
    return WatchEvent("put", str, key, value, 7)


@pytest.mark.long
def test_the_event_is_in_the_environment_and_the_value_on_standard_input(capfdbinary, monkeypatch):
    asyncio.run(running(SHOW, put("my-café $(x)".encode())))
    assert capfdbinary.readouterr().out == "put|7|my-café $(x)|".encode() + LARGE
    monkeypatch.setenv("RAFTKV_KEY", "inherited")
    asyncio.run(running(SHOW, WatchEvent("synced", str)))
    assert capfdbinary.readouterr().out == b"synced|||"


@pytest.mark.long
def test_a_collection_has_a_type_and_operations_instead_of_a_value(capfdbinary, monkeypatch):
    monkeypatch.setenv("RAFTKV_TYPE", "inherited")
    for event in (WatchEvent("put", str, b"k", type="list", operations=("rpush", "lpop")), put(value=b"v")):
        asyncio.run(running('printf "%s|%s|" "$RAFTKV_TYPE" "$RAFTKV_OPERATIONS"; cat', event))
    assert capfdbinary.readouterr().out == b"list|rpush,lpop|" + b"||v"


@pytest.mark.long
def test_any_key_can_be_passed_back_in_a_script(capfdbinary):
    key = bytes(range(256)) + b"\x001\\x41"
    asyncio.run(running('printf \'get "%s"\\n\' "$RAFTKV_KEY"', put(key)))
    assert [word.data for word in split_words(capfdbinary.readouterr().out)] == [b"get", key]


@pytest.mark.long
def test_a_command_need_not_read_the_value(capfdbinary, tmp_path):
    os.mkfifo(tmp_path / "fifo")
    asyncio.run(running("echo first", put()))
    asyncio.run(running(f"exec 3<&0; : < {tmp_path}/fifo & echo second", put()))  # its child keeps the pipe open
    (tmp_path / "fifo").write_bytes(b"")
    assert capfdbinary.readouterr() == (b"first\nsecond\n", b"")


@pytest.mark.long
@pytest.mark.parametrize(
    ("script", "how"), [("exit 3", "exited with status 3"), ("kill $$", "was killed by signal 15")]
)
def test_a_failure_names_the_event(script, how):
    with pytest.raises(LocalFailure, match=f"^command sh {how}.* on the event put k$"):
        asyncio.run(running(script, put()))


@pytest.mark.long
def test_a_script_without_an_interpreter_line_is_reported(tmp_path):
    (tmp_path / "script").touch(0o700)
    with pytest.raises(LocalFailure, match=r"can't run .*a script needs a #! line"):
        asyncio.run(run_program([bytes(tmp_path / "script")], put()))


@pytest.mark.long
def test_an_interrupted_command_that_ignores_sigterm_is_killed(tmp_path, monkeypatch):
    monkeypatch.setattr(job, "STOP_S", 0.01)
    os.mkfifo(tmp_path / "pid")

    async def main():
        task = asyncio.ensure_future(running(f"trap '' TERM; echo $$ > {tmp_path}/pid; exec sleep 600", put()))
        pid = int(await asyncio.to_thread((tmp_path / "pid").read_bytes))
        task.cancel()
        await asyncio.wait([task])
        return pid

    with pytest.raises(ProcessLookupError):
        os.kill(asyncio.run(main()), 0)


@pytest.mark.long
@pytest.mark.parametrize(("action", "grace_s"), [("-", 600), ("''", 0.01)])
def test_an_interrupted_command_leaves_no_descendants(action, grace_s, tmp_path, monkeypatch):
    monkeypatch.setattr(job, "STOP_S", grace_s)
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)

    async def main():
        script = f"( (trap {action} TERM; exec sleep 600 > {fifo}); true); true"
        task = asyncio.ensure_future(running(script, put()))
        with await asyncio.to_thread(fifo.open, "rb") as output:
            task.cancel()
            await asyncio.wait([task])
            assert select.select([output], [], [], HANG_S)[0] == [output]  # its only writer has ended

    asyncio.run(main())
