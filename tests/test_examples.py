"""The programs in examples/, run as processes against a real cluster. cli/test_load_text.py covers load_text.py."""

import json
import re
import runpy
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace

import pytest

import raftkv
from tests.waiting import HANG_S, wait_until

EXAMPLES = Path(__file__).parents[1] / "examples"

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("raftkv_cluster")]


@pytest.fixture
def kv(raftkv_cluster, monkeypatch):
    monkeypatch.setenv("RAFTKV_TIMEOUT", str(HANG_S))
    with raftkv.connect() as client:
        yield client


def command(name, *arguments):
    return [sys.executable, "-W", "error", EXAMPLES / name, *arguments]


def test_web_counter_counts_concurrent_visits(kv):
    def visit(path):
        with closing(HTTPConnection("127.0.0.1", port, timeout=HANG_S)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read()

    kv.put("visits:/broken", "text")
    with subprocess.Popen(command("web_counter.py", "0"), stdout=subprocess.PIPE, text=True) as server:
        try:
            port = int(server.stdout.readline().rpartition(":")[2])
            with ThreadPoolExecutor(4) as threads:
                assert set(threads.map(visit, ["/a"] * 20)) == {(200, b"%d\n" % n) for n in range(1, 21)}
            assert visit("/b?query") == (200, b"1\n")
            assert visit("/broken")[0] == 503
            assert visit("/" + "x" * 9000)[0] == 414
            server.send_signal(signal.SIGINT)
            assert server.wait(HANG_S) == 0
        finally:
            server.kill()
    assert [found.text for found in kv.get_many(["visits:/a", "visits:/b"]).values()] == ["20", "1"]


@pytest.fixture
def service(kv):
    """Runs user_service.py, and returns a function that sends it a request."""

    def request(method, path, **body):
        with closing(HTTPConnection("127.0.0.1", port, timeout=HANG_S)) as connection:
            connection.request(method, path, json.dumps(body) if body else None, {"Content-Type": "application/json"})
            response = connection.getresponse()
            return response.status, json.loads(response.read() or "null")

    program = [sys.executable, EXAMPLES / "user_service.py", "0"]
    with subprocess.Popen(program, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as server:
        try:
            port = next(int(found[1]) for line in server.stderr if (found := re.search(r"http://\S+:(\d+)", line)))
            yield request
        finally:
            server.kill()


def test_user_service_keeps_addresses_unique_and_pages(service, kv):
    kv.put("rate/127.0.0.1", "-1000")
    with ThreadPoolExecutor(8) as threads:
        replies = list(threads.map(lambda name: service("PUT", f"/users/{name}", email="Same@x.org"), "abcdefgh"))
    assert sorted(status for status, _ in replies) == [200, *[409] * 7]
    (winner,) = [body for status, body in replies if status == 200]
    assert service("GET", f"/users/{winner['name']}") == (200, {"name": winner["name"], "email": "same@x.org"})
    for name in "abcdefgh" * 2:
        assert service("PUT", f"/users/{name}", email=f"{name}@x.org")[0] == 200
    assert [service(method, "/users/h")[0] for method in ("DELETE", "DELETE", "GET")] == [204, 204, 404]
    assert {key.decode(): found.text for key, found in kv.scan("email/")} == {f"email/{n}@x.org": n for n in "abcdefg"}
    pages, after = [], ""
    while after is not None:
        _, page = service("GET", f"/users?limit=3&after={after}")
        pages.append("".join(user["name"] for user in page["users"]))
        after = page["next"]
    assert pages == ["abc", "def", "g"]
    assert service("PUT", "/users/a", email="none")[0] == service("GET", "/users?limit=0")[0] == 422


def test_user_service_limits_the_rate(service, kv):
    assert service("GET", "/users") == (200, {"users": [], "next": None})
    counter = kv.get("rate/127.0.0.1")
    assert counter is None or 0 < counter.ttl_s <= 60
    kv.put("rate/127.0.0.1", "95", ttl_s=3600)
    with ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(lambda _: service("GET", "/users")[0], range(8))) == [200] * 5 + [429] * 3
    kv.put("rate/127.0.0.1", "not a counter")
    assert service("GET", "/users") == (503, {"detail": "the store is unavailable; try again"})
    wait_until(lambda: service("GET", "/health") == (200, True))


def test_bulk_load_stores_every_row(kv, tmp_path):
    file = tmp_path / "users.csv"
    file.write_text("id,name\n" + "".join(f'{n},"Zoë, {n}"\n' for n in range(1000)), encoding="utf-8")
    assert subprocess.check_output(command("bulk_load.py", file, "user:")) == b"1000 keys begin with user:\n"
    assert json.loads(kv.get("user:999").text) == {"id": "999", "name": "Zoë, 999"}


def test_racing_workers_book_each_payment_once(kv):
    kv.put_many({f"payment:{n}": json.dumps({"from": "ann", "to": f"shop{n % 2}", "cents": n}) for n in range(20)})
    with ThreadPoolExecutor(2) as threads:
        outputs = list(threads.map(subprocess.check_output, [command("worker.py")] * 2))
    assert sum(int(re.fullmatch(rb"booked (\d+) payments\n", output)[1]) for output in outputs) == 20
    stored = {key: int(found.value) for key, found in kv.scan()}
    assert stored == {b"balance:ann": -190, b"balance:shop0": 90, b"balance:shop1": 100}


def test_racing_guests_never_overbook_a_room(kv):
    book = runpy.run_path(str(EXAMPLES / "booking.py"))["book"]
    with ThreadPoolExecutor(16) as threads:
        for room in "abc":
            assert sum(threads.map(book, [kv] * 16, [room] * 16, map(str, range(16)))) == 2
            assert kv.count(f"room/{room}/") == 2
    outputs = [subprocess.check_output(command("booking.py", room, "ann")) for room in "ad"]
    assert outputs == [b"full\n", b"booked\n"]


def test_config_file_follows_its_prefix(kv, tmp_path):
    file = tmp_path / "app.json"
    kv.put_many({"{app}/level": "info", "{app}/name": "Zoë", "other": "1"})
    with subprocess.Popen(command("config_file.py", "{app}/", file)) as process:
        try:
            wait_until(file.exists)
            assert json.loads(file.read_bytes()) == {"level": "info", "name": "Zoë"}
            kv.put("{app}/level", "debug")
            kv.delete("{app}/name")
            wait_until(lambda: json.loads(file.read_bytes()) == {"level": "debug"})
            process.send_signal(signal.SIGINT)
            assert process.wait(HANG_S) == 0
        finally:
            process.kill()


@pytest.mark.parametrize("prefix", ["app/", "{}{app}/"])
def test_config_file_without_a_hash_tag_waits_for_all_shards(prefix, tmp_path):
    file = tmp_path / "app.json"

    def put(name):
        return raftkv.Changes(None, {}, [raftkv.Change("put", f"{prefix}{name}".encode(), b"new", 1, 0)], {}, 1, ())

    def events():
        yield raftkv.Synced(None, {})
        before = time.monotonic()
        yield put("host")
        yield raftkv.Progress(None, {}, before)
        assert not file.exists()
        yield put("password")
        yield raftkv.Progress(None, {}, time.monotonic() + 1)

    follow = runpy.run_path(str(EXAMPLES / "config_file.py"))["follow"]
    follow(SimpleNamespace(watch=lambda *_, **__: nullcontext(events())), prefix, file)
    assert json.loads(file.read_bytes()) == {"host": "new", "password": "new"}
