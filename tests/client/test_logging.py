"""The records of the SDK's logger."""

import logging
import subprocess
import sys
import threading
from contextlib import nullcontext
from logging.handlers import MemoryHandler

import pytest

import raftkv
from raftkv.protocol.messages import Verb
from tests.client.fakes import apply_and_reset, first, key_of, on_verb, reset
from tests.client.interrupts import TimeLimit, raise_time_limit
from tests.waiting import HANG_S

KEY, VALUE = key_of(1), "s3cret value"


@pytest.fixture
def records(caplog):
    caplog.set_level(logging.DEBUG, "raftkv")
    yield lambda: [
        (record.levelname, record.getMessage()) for record in caplog.records if record.name == "raftkv.client"
    ]
    assert "s3cret" not in repr([vars(record) for record in caplog.get_records("call")])


@pytest.mark.usefixtures("path")
def test_retries_and_redirects(served, records, caplog):
    old, new, _ = served.cluster.groups[1]
    with raftkv.connect(served.cluster.addresses, password="s3cret password") as kv:
        for _ in range(2):
            kv.put(KEY, VALUE)
        caplog.clear()
        kv.put(KEY, VALUE)
        assert records() == []
        old.rules.append(first(1, on_verb(Verb.WRITE, apply_and_reset)))
        kv.put(KEY, VALUE)
        level, message = records()[0]
        assert level == "DEBUG"
        assert message.startswith(f"put '{KEY.decode()}': retrying after ConnectionLost at {old.address}: ")
        caplog.clear()
        served.cluster.leaders[1] = new
        kv.get(KEY)
        assert records() == [("DEBUG", f"get '{KEY.decode()}': redirected from {old.address} to {new.address}")]


@pytest.mark.usefixtures("path", "records")
def test_handlers_run_in_the_calling_thread_and_may_use_the_client_or_fail(served, monkeypatch):
    """In the client's own thread, a handler's lock hangs programs that use gevent, eventlet or signal handlers."""
    seen = []

    class Handler(logging.Handler):
        def emit(self, record):
            served.cluster.leaders[1].rules.append(first(1, on_verb(Verb.READ, reset)))  # its retry must not be logged
            seen.append((threading.get_ident(), kv.get(KEY).text))
            raise OSError("the handler is broken")

    with raftkv.connect(served.cluster.addresses) as kv:
        for _ in range(2):
            kv.put(KEY, "")
        monkeypatch.setattr(logging.getLogger("raftkv"), "handlers", [Handler()])
        served.cluster.leaders[1].rules.append(first(1, on_verb(Verb.WRITE, apply_and_reset)))
        kv.append(KEY, "once")
    assert len(seen) < 5
    assert set(seen) == {(threading.get_ident(), "once")}


@pytest.mark.cluster
@pytest.mark.xdist_group("raftkv_cluster")
def test_conflicts_lost_locks_and_watch_resets(raftkv_cluster, records):
    def body(txn):
        if txn.get("k") is None:
            kv.put("k", VALUE)
        txn.put("k", VALUE)

    with raftkv.connect(timeout_s=HANG_S) as kv:
        kv.run_transaction(body)
        with pytest.raises(raftkv.LockLost), kv.campaign("job", VALUE, ttl_s=3600) as lock:
            kv.delete("job")
            assert lock.lost.wait(HANG_S)
        with kv.watch("k", initial=True) as watch:
            token = watch.token
        with kv.watch("k", after=token) as watch:
            assert isinstance(next(watch), raftkv.Reset)
    assert [(level, message) for level, message in records() if "retrying" not in message] == [
        ("DEBUG", f"attempt 1 of a transaction failed: {raftkv.Conflict([b'k'])}"),
        ("WARNING", "lock 'job' was lost: it expired, or another client deleted or overwrote it"),
        ("INFO", "the watch of 'k' was reset: the token is from an incomplete listing"),
    ]


@pytest.mark.cluster
@pytest.mark.xdist_group("raftkv_cluster")
def test_nothing_is_printed_or_imported_by_default(raftkv_cluster):
    program = f"""
import contextlib, sys, raftkv
with raftkv.connect(timeout_s={HANG_S}) as kv, contextlib.suppress(raftkv.LockLost), kv.lock("job", ttl_s=3600) as lock:
    kv.delete("job")
    lock.lost.wait()
print(*[name for name in sys.modules if "opentelemetry" in name or "tracing" in name], end="")
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=HANG_S)
    assert (ran.returncode, ran.stdout, ran.stderr) == (0, b"", b"")


@pytest.mark.usefixtures("path", "records")
@pytest.mark.parametrize("is_buffered", [False, True])
@pytest.mark.parametrize("raises_exceptions", [False, True])
def test_time_limit_during_a_log_handler_reaches_the_caller(
    served, monkeypatch, capsys, raises_exceptions, is_buffered
):
    class Stream:
        def write(self, text):
            raise_time_limit() if is_late else 1 / 0

    handler = logging.StreamHandler(Stream())
    handlers = [MemoryHandler(1, target=handler) if is_buffered else handler]
    monkeypatch.setattr(logging, "raiseExceptions", raises_exceptions)
    with raftkv.connect(served.cluster.addresses) as kv:
        kv.put(KEY, "")
        monkeypatch.setattr(logging.getLogger("raftkv"), "handlers", handlers)
        for is_late in (True, False):
            served.cluster.leaders[1].rules.append(first(1, on_verb(Verb.READ, reset)))
            with pytest.raises(TimeLimit) if is_late else nullcontext():
                kv.get(KEY)
            assert ("Logging error" in capsys.readouterr().err) == (raises_exceptions and not is_late)
