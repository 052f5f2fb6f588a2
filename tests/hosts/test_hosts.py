"""The blocking client under real gunicorn, gevent, eventlet and RQ, with signal handlers, and at exit."""

import http.client
import json
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
import redis

from tests.waiting import HANG_S

HERE = Path(__file__).parent
REQUESTS = 30


@pytest.fixture(autouse=True)
def environment(shared_cluster, monkeypatch, tmp_path):
    monkeypatch.setenv("RAFTKV_CONTROLLERS", shared_cluster.addresses)
    monkeypatch.setenv("RAFTKV_TIMEOUT", str(HANG_S))
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(HERE), str(HERE.parents[1])]))
    monkeypatch.setenv("HOME", str(tmp_path))  # gunicorn creates a control socket there
    monkeypatch.chdir(tmp_path)


def python(*arguments):
    ran = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, timeout=4 * HANG_S)
    assert ran.returncode == 0, ran.stderr[-5000:]
    return ran


def counters(cluster, name):
    with cluster.client() as kv:
        return [int(found.value) for _, found in kv.scan(name + "/")]


@pytest.mark.release
@pytest.mark.parametrize("preload", [[], ["--preload"]], ids=["plain", "preload"])
@pytest.mark.parametrize("workers", ["--worker-class=sync", "--threads=4", "--worker-class=gevent"])
def test_gunicorn(shared_cluster, workers, preload, monkeypatch, request):
    def get(_):
        with closing(http.client.HTTPConnection(*listener.getsockname(), timeout=HANG_S)) as connection:
            connection.request("GET", "/")
            return int(connection.getresponse().read())

    monkeypatch.setenv("COUNTER", request.node.name)
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(8) as pool:
        options = [f"--bind=fd://{listener.fileno()}", "--workers=2", "--timeout=0", workers, *preload]
        with subprocess.Popen([sys.executable, "-m", "gunicorn", *options, "app"], pass_fds=[listener.fileno()]) as web:
            try:
                assert sorted(pool.map(get, range(REQUESTS))) == list(range(1, REQUESTS + 1))
            finally:
                web.terminate()
    assert counters(shared_cluster, request.node.name) == [REQUESTS] * 4


@pytest.mark.release
@pytest.mark.parametrize("when", ["early", "late", "partly"])
@pytest.mark.parametrize("library", ["gevent", "eventlet"])
def test_green_threads(library, when):
    ran = python(HERE / "green.py", library, when)
    assert ran.stdout == "ok\n" and "Traceback" not in ran.stderr, ran.stderr


@pytest.mark.parametrize("jobs", [1, pytest.param(15, marks=pytest.mark.release)])
@pytest.mark.parametrize("worker", ["rq.Worker", "rq.SimpleWorker"])
def test_rq_jobs_end_at_their_time_limit(shared_cluster, worker, jobs):
    import rq

    url, name = f"redis://127.0.0.1:{shared_cluster.leader(1).redis_port}?socket_timeout={HANG_S}", f"{worker}-{jobs}"
    with redis.Redis.from_url(url) as connection:
        queue = rq.Queue(name, connection=connection)
        endless = [queue.enqueue("app.endless_job", job_timeout=1) for _ in range(jobs)]
        queue.enqueue("app.count", name, job_timeout=HANG_S)
        python("-c", "import app, rq.cli; rq.cli.main()", "worker", "--burst", "-w", worker, "--url", url, name)
        assert all("JobTimeoutException" in job.latest_result().exc_string for job in endless)
    assert counters(shared_cluster, name) == [1] * 4


@pytest.mark.release
@pytest.mark.parametrize(
    ("mode", "count"),
    [("random", 200), *(pytest.param(mode, 2000, marks=pytest.mark.release) for mode in ("random", "everywhere"))],
)
def test_signal_exceptions_reach_the_caller(shared_cluster, mode, count):
    figures = json.loads(python("-m", "tests.hosts.time_limits", shared_cluster.addresses, mode, str(count)).stdout)
    print(figures)
    assert figures["arrived"] >= count and figures["slowest_s"] < HANG_S


def test_idle_client_has_no_threads_and_survives_a_bare_fork(shared_cluster):
    ran = python(HERE / "bare_forks.py", shared_cluster.addresses)
    assert (ran.stdout, ran.stderr) == ("ok\n", "")


AT_EXIT = """
import atexit, os, raftkv
kv = raftkv.connect()

class Finalized:
    def __del__(self, kv=kv, write=os.write):
        kv.close()
        write(1, b"closed")

finalized = Finalized()
atexit.register(lambda: print(kv.count("at exit"), flush=True))
atexit.register(kv.put_many, {"at exit": ""})
"""


def test_client_works_in_atexit_handlers_and_closes_in_a_finalizer():
    ran = python("-c", AT_EXIT)
    assert (ran.stdout, ran.stderr) == ("1\nclosed", "")
