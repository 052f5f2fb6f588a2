"""`raftkv-ctl clients`, and the layout of the reports in a window."""

import json
from contextlib import closing

import pytest

from raftkv import __version__
from raftkv.cli.output.forms import Forms, width_of
from raftkv.cli.output.reports import key_cell, report
from raftkv.client.kv import RaftKV
from raftkv.daemons.monitoring.inspection import requests
from tests.cli.secured import CONTROLLERS, WITH_KEY, Simulated, command


@pytest.mark.long
def test_clients_lists_open_connections_of_users_but_not_those_of_daemons_or_its_own(monkeypatch):
    async def main():
        async with RaftKV(CONTROLLERS, **app) as kv, RaftKV(CONTROLLERS, **app) as other:
            for _ in range(20):
                await kv.get("k")
            await other.get("k")
            lines = await command("clients --limit 1", WITH_KEY)
            found = await command("clients -o json", WITH_KEY)
            monkeypatch.setattr(requests, "CLIENTS_MAX", 1)
            return lines.out, json.loads(found.out), json.loads((await command("clients -o json", WITH_KEY)).out)

    with closing(Simulated()) as cluster:
        app = cluster.user("app")
        text, found, bounded = cluster.run(main)
        assert cluster.ok("clients") == "0 connections\n"
    busiest = found["clients"][0]
    assert (busiest["user"], busiest["release"], busiest["requests"]) == ("app", __version__, 20)
    assert {each["address"].partition(":")[0] for each in found["clients"]} == {"client"}
    row = text.splitlines()[1].split()
    assert row == [busiest["address"], busiest["replica"], "app", "0s", "0s", "20", __version__]
    assert text.endswith(f"{found['connections']} connections; the 1 with the most requests are listed\n")
    assert bounded["connections"] == found["connections"] > len(bounded["clients"])


@pytest.mark.parametrize("key", [b"k" * 8000 + b"end", "鍵".encode() * 99 + b"end", b"\x1b\n" * 99 + b"end"])
def test_a_report_fits_the_window_and_keeps_the_end_of_a_key(key):
    forms = Forms(plain=lambda _: report(["ADDRESS", "KEY"], [["a" * 70, key_cell(key)]], ["word " * 40]), json=None)
    lines = b"\n".join(forms.lines(None, "table", columns=80)).decode().split("\n")
    assert max(map(width_of, lines)) <= 80 and all(map(str.isprintable, lines))
    assert lines[1].rstrip('"').endswith("end") and " ".join(lines[3:]).split() == ["word"] * 40
    assert key_cell(key).encode() in b"".join(forms.lines(None, "plain"))


def test_a_key_shows_its_redis_database_and_never_looks_hidden():
    keys = [None, b"(hidden)", b"\xffredis-db3:a b"]
    assert list(map(key_cell, keys)) == ["(hidden)", '"(hidden)"', '"a b" (db 3)']
