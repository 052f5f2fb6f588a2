"""Every size limit on imports is tried at ten times its value, by `raftkv-kv` as a process.

A refusal may take MEMORY_BYTES_MAX, and CPU_S_MAX on a machine as fast as that of the manual's figures.
`-s` prints both.
"""

import base64
import gzip
import json
import re
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest
import redis

from raftkv.protocol.limits import KEY_BYTES_MAX, TXN_BYTES_MAX, TXN_KEYS_MAX, VALUE_BYTES_MAX
from scripts import limits_page
from tests.cli.clusters import BIN
from tests.system.resp import redis_server
from tests.waiting import HANG_S

MEMORY_BYTES_MAX = 200_000_000
CPU_S_MAX = 2
REFERENCE_S = 0.3
"""The CPU time of the loop in `slowness` on a 2 GHz Xeon."""
LIMITS = {
    **{limit.constant.rpartition(".")[2]: int(limits_page.number(limit)) for limit in limits_page.SECTIONS["Import"]},
    "KEY_BYTES_MAX": KEY_BYTES_MAX,
    "VALUE_BYTES_MAX": VALUE_BYTES_MAX,
    "TXN_KEYS_MAX": TXN_KEYS_MAX,
    "TXN_BYTES_MAX": TXN_BYTES_MAX,
}

# A child inherits the peak memory of the process that starts it, so a small one measures it.
MEASURE = """
import resource, subprocess, sys
code = subprocess.call(sys.argv[1], shell=True, stdout=subprocess.DEVNULL)
used = resource.getrusage(resource.RUSAGE_CHILDREN)
print(code, used.ru_utime + used.ru_stime, used.ru_maxrss * (1 if sys.platform == "darwin" else 1024))
"""
Pairs = list[tuple[str, str]]


def lines(template: str, head: str = "", separator: str = "\n", tail: str = "\n") -> Callable[[Pairs], str]:
    return lambda pairs: head + separator.join(template % pair for pair in pairs) + tail


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


JSON_PAIR = '{"key": "%s", "value": "%s"}'
FORMATS = {
    "tsv": lines("%s\t%s"),
    "scan": lines("%s\t%s"),
    "text": lines("%s\t%s", "# raftkv text 1\n"),
    "csv": lines("%s,%s", "key,value\n"),
    "jsonl": lines(JSON_PAIR),
    "json": lines('"%s": "%s"', "{", ",", "}"),
    "consul": lambda pairs: json.dumps([{"key": key, "flags": 0, "value": b64(value)} for key, value in pairs]),
    "etcd": lambda pairs: json.dumps({"kvs": [{"key": b64(key), "value": b64(value)} for key, value in pairs]}),
    "env": lines("%s=%s"),
    "toml": lines('%s = "%s"'),
    "yaml": lambda pairs: "".join(f"? {k}\n: {v}\n" if len(k) > 999 else f"{k}: {v}\n" for k, v in pairs),
}
PAIRS: dict[str, Callable[[int], Pairs]] = {
    "KEY_BYTES_MAX": lambda size: [("k" * size, "v")],
    "VALUE_BYTES_MAX": lambda size: [("k", "v" * size)],
    "TXN_KEYS_MAX": lambda number: [(f"k{each}", "v") for each in range(number)],
    "TXN_BYTES_MAX": lambda size: [(f"k{each}", "v" * 100_000) for each in range(size // 100_000)],
}


class Trial(NamedTuple):
    """`source` gets ten times the `limit`, and returns the text of the file `in`, or else creates it."""

    limit: str
    name: str
    source: Callable[[int], str | bytes | None]
    command: str


def export(pairs: Pairs) -> str:
    return lines(JSON_PAIR, '{"raftkv_export": 1}\n', tail=f'\n{{"raftkv_export_end": {len(pairs)}}}\n')(pairs)


def directory(pairs: Pairs) -> None:
    Path("in").mkdir()
    for key, value in pairs:
        Path("in", key).write_text(value)


def nested_directory(levels: int) -> None:
    subprocess.run(["mkdir", "-p", "in" + "/d" * levels], check=True)


def linked_directory(entries: int) -> None:
    directory([])
    Path("in/files").mkdir()
    for number in range(1_000):
        Path(f"in/files/{number}").touch()
    for number in range(entries // 1_000):
        Path(f"in/link{number}").symlink_to("files")


def collection(kind: str, parts: list[list[object]]) -> str:
    head = {"key": "k", "type": kind, "length": len(parts) * len(parts[0])}
    rows = ({**head, "offset": at * len(part), "elements": part} for at, part in enumerate(parts))
    return "".join(json.dumps(row) + "\n" for row in rows)


def json_value(item: str) -> Callable[[int], str]:
    return lambda size: '{"key": "k", "value": [%s0]}\n' % (item * (size // len(item)))


def trials():
    for limit, pairs in PAIRS.items():

        def written(write, pairs=pairs):
            return lambda size: write(pairs(size))

        atomic = " --atomic" if limit.startswith("TXN") else ""
        for form, write in FORMATS.items():
            yield Trial(limit, form, written(write), f"raftkv-kv import in --format {form}{atomic}")
        yield Trial(limit, "export", written(export), f"raftkv-kv import in{atomic}")
        yield Trial(limit, "pipe", written(export), f"cat in | raftkv-kv import -{atomic}")
        yield Trial(
            limit, "gzip", written(lambda p: gzip.compress(export(p).encode(), 1)), f"raftkv-kv import in{atomic}"
        )
        yield Trial(limit, "prune", written(export), f"raftkv-kv import in --prune --all --yes{atomic}")
        if limit != "TXN_KEYS_MAX":  # a script rightly runs its first 10,000 commands
            yield Trial(limit, "script", written(lines("put %s %s", "begin\n", tail="\ncommit\n")), "raftkv-kv < in")
        yield Trial(limit, "redis", pairs, f"raftkv-kv import $REDIS{atomic}")
        if limit != "KEY_BYTES_MAX":  # no file has such a name
            yield Trial(limit, "directory", written(directory), f"raftkv-kv import in{atomic}")
        if not atomic:
            yield Trial(limit, "diff", written(export), "raftkv-kv diff '' --file in")
    for name, source in {
        "record": json_value('"' + "v" * 1_000 + '",'),
        "numbers": json_value("0,"),
        "objects": json_value("{},"),
        "arrays": json_value("[[]],"),
        "element": lambda size: collection("list", [["v" * size]]),
        "entry": lambda size: collection("stream", [[["1-1", ["ab"] * (size // 4 * 2)]]]),
        "quoted-lines": lambda size: 'key,value\nk,"' + "a\n" * (size // 2) + '"\n',
        "blank-lines": lambda size: 'key,value\nk,"' + "\n" * size + '"\n',
        "fields": lambda size: "key,value\nk" + ",ab" * (size // 3) + "\n",
    }.items():
        yield Trial("VALUE_BYTES_MAX", name, source, "raftkv-kv import in")
    yield Trial("VALUE_BYTES_MAX", "put-file", lambda size: "v" * size, "raftkv-kv put k --file in")
    yield Trial("VALUE_BYTES_MAX", "put-pipe", lambda size: "v" * size, "cat in | raftkv-kv put k -")
    for option in ("--atomic", "--prune --all --yes --trust-end"):
        large = lambda size: collection("list", [["v" * 100_000] * 2] * (size // 200_000))  # noqa: E731
        yield Trial("TXN_BYTES_MAX", f"list{option.split()[0]}", large, f"raftkv-kv import in {option}")
    for limit, form, source in [
        *(("DOCUMENT_BYTES_MAX", form, lambda size: "#\n" * (size // 2)) for form in ("env", "toml", "yaml")),
        ("NESTING_MAX", "toml", lambda levels: "a." * levels + "a = 1"),
        ("NESTING_MAX", "yaml", lambda levels: "a: " + "[" * levels + "]" * levels),
        ("NODES_MAX", "yaml", lambda nodes: f"a: &a [{'x,' * 1_000}]\nb: [{'*a,' * (nodes // 1_000)}]"),
        ("NODES_MAX", "yaml", lambda nodes: f"a: [{'x:,' * (nodes // 3)}]".replace("x:,", "x: ,")),
        ("NODES_MAX", "toml", lambda nodes: "".join(f"[{n}{'.a' * 60}]\n" for n in range(nodes // 80))),
        ("NODES_MAX", "toml", lambda nodes: f"a = [{'1,' * (nodes * 4 // 5)}]"),
        ("EXPANDED_BYTES_MAX", "yaml", lambda size: f"a: &a {'x' * 500_000}\nb: [{'*a,' * (size // 500_000)}]"),
        (
            "EXPANDED_BYTES_MAX",
            "toml",
            lambda size: f"[{'t' * 8_000}]\n" + "".join(f"{n}=1\n" for n in range(size // 8_000)),
        ),
    ]:
        yield Trial(limit, form, source, f"raftkv-kv import in --format {form}")
    yield Trial("NESTING_MAX", "directory", nested_directory, "raftkv-kv import in")
    yield Trial("LINKED_ENTRIES_MAX", "directory", linked_directory, "raftkv-kv import in")


def test_every_limit_has_a_trial():
    assert {trial.limit for trial in trials()} == LIMITS.keys()


def slowness() -> float:
    start_s = time.process_time()
    sum(len(str(number)) for number in range(2_000_000))
    return max(1, (time.process_time() - start_s) / REFERENCE_S)


@pytest.mark.release
@pytest.mark.parametrize("trial", list(trials()), ids=lambda trial: f"{trial.limit}-{trial.name}")
def test_refusal_is_cheap(trial, raftkv_cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    source = trial.source(10 * LIMITS[trial.limit])
    with ExitStack() as stack:
        if trial.name == "redis":
            port = stack.enter_context(redis_server(tmp_path))
            stack.enter_context(redis.Redis(port=port)).mset(dict(source))
            monkeypatch.setenv("REDIS", f"redis://127.0.0.1:{port}")
        elif source is not None:
            Path("in").write_bytes(source.encode() if isinstance(source, str) else source)
        stack.callback(subprocess.run, ["rm", "-rf", "in"], check=True)
        command = [sys.executable, "-c", MEASURE, trial.command.replace("raftkv-kv", str(BIN / "raftkv-kv"))]
        done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, check=True)
    code, cpu_s, memory_bytes = map(float, done.stdout.split())
    said = re.search("(larger than|longer than|more than|limited to).*", done.stderr)
    print(f"\n{trial.limit} {trial.name}: {cpu_s:.2f} s, {memory_bytes / 1e6:.0f} MB: {said and said[0][:50]}")
    assert code in (1, 2) and said, done.stderr
    assert memory_bytes < MEMORY_BYTES_MAX
    assert cpu_s < CPU_S_MAX * slowness()
