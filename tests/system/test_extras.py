"""Each optional extra works in an installation on another Python. Builds differ even in the standard library.

`make test-extras` runs these tests for each Python: they need that interpreter, and a package index.
"""

import os
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
import redis

from tests.buckets import mocks
from tests.buckets.server import NO_SERVICES
from tests.cli.clusters import run, until_measured
from tests.compiled import FILES
from tests.http.gateway import Gateway
from tests.ports import free_port
from tests.protocol.certificates import Authority
from tests.system.resp import redis_server
from tests.waiting import HANG_S

ROOT = Path(__file__).parents[2]
PYTHON = os.environ.get("RAFTKV_TEST_EXTRAS_PYTHON", "")
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"].keys() - {"dev", "fuzz"}

pytestmark = [pytest.mark.cluster, pytest.mark.skipif(not PYTHON, reason="`make test-extras` runs this")]

TRACED = """
import raftkv
from opentelemetry import trace

class Recorder(trace.NoOpTracer, trace.TracerProvider):
    def get_tracer(self, *arguments, **options):
        return self

    def start_span(self, name, *arguments, **options):
        print(name)
        return trace.INVALID_SPAN

trace.set_tracer_provider(Recorder())
with raftkv.connect() as kv:
    kv.put("traced", "v")
"""
COMPARED = """
import sys, time
from pysyncobj import SyncObj
from pysyncobj.batteries import ReplDict

node = SyncObj(sys.argv[1], [], consumers=[values := ReplDict()])
while not node._isLeader():
    time.sleep(0.1)
values.set("key", "replicated", sync=True)
print(values["key"])
"""


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    """The `bin` directory of an interpreted installation with all extras."""
    source, venv = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("venv")
    shutil.copytree(ROOT / "raftkv", source / "raftkv", ignore=shutil.ignore_patterns("__pycache__"))
    for name in FILES:
        shutil.copy(ROOT / name, source)
    subprocess.run([PYTHON, "-m", "venv", venv], check=True)
    install = [venv / "bin/pip", "install", "--quiet", "--no-compile", f"{source}[{','.join(EXTRAS)}]"]
    subprocess.run(install, env={**os.environ, "RAFTKV_COMPILE": "0"}, check=True)
    yield venv / "bin"
    shutil.rmtree(venv)


@pytest.fixture
def installed(programs, shared_cluster, tmp_path, monkeypatch):
    """A function that runs a program of that installation in an empty directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    settings = {"RAFTKV_CONTROLLERS": shared_cluster.addresses, "RAFTKV_TIMEOUT": str(HANG_S)}
    return lambda program, *arguments, **more: run(str(programs / program), *arguments, **settings, **more)


def test_each_extra_has_a_test():
    assert {f"test_extra_{name}" for name in EXTRAS} <= globals().keys()


def test_extra_http(programs, shared_cluster, tmp_path):
    arguments = "--controllers", shared_cluster.addresses
    with Gateway(tmp_path, *arguments, environment={"PYTHONPATH": ""}, python=programs / "python") as gateway:
        with gateway.watch("key=extra") as events:
            assert gateway.ask("POST", "/v1/txn", {"operations": [{"op": "incr", "key": "extra"}]}).status == 200
            assert any(each["event"] == "changes" for each in events)
        assert gateway.get("/v1/kv/extra").body == b"1"


def test_extra_redis(installed, tmp_path):
    files, port = Authority(tmp_path, is_plain=True).issue("redis"), free_port()
    options = "--tls-port", port, "--tls-cert-file", files.cert, "--tls-key-file", files.key, "--tls-auth-clients", "no"
    with redis_server(tmp_path, *options) as plain, redis.Redis("127.0.0.1", plain) as source:
        source.set("imported", "v")
        ran = installed("raftkv-kv", "import", f"rediss://127.0.0.1:{port}?ssl_ca_certs={files.ca}")
    assert (ran.code, installed("raftkv-kv", "get", "imported").out.strip()) == (0, b"v"), ran.err


def test_extra_s3(installed, tmp_path, monkeypatch):
    """botocore reads the profile, and obstore sends the requests."""
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    (tmp_path / "config").write_text(f"[profile offsite]\n{mocks.PROFILE_KEYS}")
    signatures = []

    def store(request):
        signatures.append(request.headers["authorization"])
        return mocks.empty_store(request)

    with mocks.serving(store) as url:
        settings = {"AWS_CONFIG_FILE": "config", "AWS_PROFILE": "offsite", "AWS_ENDPOINT_URL": url}
        ran = installed("raftkv-ctl", "backups", "s3://backups/kv", **NO_SERVICES | settings)
    assert ran.code == 0 and "AKIAPROFILE" in signatures[0], ran.err


def test_extra_otel(installed):
    ran = installed("python", "-c", TRACED)
    assert b"put" in ran.out.split(), ran.err


def test_extra_chart(installed, tmp_path):
    command = "raftkv", "bench", "--scenario", "put", "--keys", "10", "--warmup", "0", "--chart", "put.png"
    ran = until_measured(lambda *duration: installed(*command, *duration, MPLCONFIGDIR=str(tmp_path)))
    assert ran.code == 0 and (tmp_path / "put.png").read_bytes().startswith(b"\x89PNG"), ran.err
    assert installed("python", "-c", "import plotext; plotext.plot([1, 2]); plotext.show()").code == 0


def test_extra_compare(installed):
    ran = installed("python", "-c", COMPARED, f"127.0.0.1:{free_port()}")
    assert ran.out == b"replicated\n", ran.err
