"""Import and Export as real processes: a round trip of 50,000 pairs, resuming after Ctrl-C, and the progress bar."""

from __future__ import annotations

import json
import random
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv.cli.files.dialects import encode_tsv
from tests.cli.clusters import BIN, clean_environment
from tests.cli.screen import Screen
from tests.system.cluster import Cluster
from tests.waiting import HANG_S

PAIRS = 50_000


def pairs(rng: random.Random) -> Iterator[tuple[bytes, bytes]]:
    """Yield pairs in key order, as an export does. Every tenth value is random bytes."""
    for number in range(PAIRS):
        value = rng.randbytes(40) if number % 10 == 0 else b"the value of pair %d" % number
        yield b"pair:%06d" % number, value


@pytest.mark.release
def test_an_interrupted_import_resumes_and_loses_no_pair(shared_cluster: Cluster, tmp_path: Path) -> None:
    source = tmp_path / "pairs.tsv"
    source.write_bytes(b"".join(encode_tsv(*pair) + b"\n" for pair in pairs(random.Random(1))))

    with shared_cluster.client() as kv, kv.transaction() as txn:
        txn.lock(b"pair:025000")  # so that the import can't finish before Ctrl-C
        environment = {"RAFTKV_CONTROLLERS": shared_cluster.addresses, "RAFTKV_TIMEOUT": str(HANG_S)}
        screen = Screen("raftkv-kv", "import", "pairs.tsv", "--format", "tsv", columns=200, cwd=tmp_path, **environment)
        bar = r"Import pairs.tsv [━╺╸ ]+ +[1-9]\d?% [\d,]+ pairs"
        screen.wait_for(lambda lines: lines and re.match(bar, lines[-1]))
        screen.child.sendintr()
        assert screen.wait_for_end() == 130
    said = screen.text.strip()
    found = re.search(
        r"^raftkv-kv: Import pairs.tsv: interrupted; lines up to (\d+) are stored, later ones may be; to resume, run "
        r"the same command with --from-line (\d+)\Z",
        said,
        re.MULTILINE,
    )
    assert found is not None, said
    assert 0 < int(found[1]) < PAIRS
    assert int(found[2]) == int(found[1]) + 1
    assert not screen.cursor_hidden

    so_far = shared_cluster.kv("export", "--format", "jsonl")
    assert (so_far.code, so_far.err) == (0, "")
    assert int(found[1]) <= so_far.out.count(b"\n") < PAIRS
    ran = shared_cluster.kv("import", str(source), "--format", "tsv", "--from-line", found[2], "-o", "json")
    assert ran.code == 0, ran.err
    done = json.loads(ran.out)
    assert (done["pairs"], done["lines"]) == (PAIRS - int(found[1]), PAIRS)
    assert done["new"] + done["unchanged"] == done["pairs"]
    assert shared_cluster.kv("export", "--format", "tsv").out == source.read_bytes()


def test_an_export_to_a_file_has_a_bar_and_one_to_a_pipe_has_none(shared_cluster: Cluster, tmp_path: Path) -> None:
    assert shared_cluster.kv("put", "pair:last", "x").code == 0
    shell = f"export RAFTKV_CONTROLLERS={shared_cluster.addresses}; cd {tmp_path}; {BIN}/raftkv-kv export "
    screen = Screen("/bin/sh", "-c", shell + "pair: > all.tsv")
    assert screen.wait_for_end() == 0
    assert "Export pair:" in screen.written
    assert screen.lines == []
    whole = (tmp_path / "all.tsv").read_bytes()
    screen = Screen("/bin/sh", "-c", shell + "pair: | cat > piped.tsv")
    assert screen.wait_for_end() == 0
    assert screen.written == ""
    assert (tmp_path / "piped.tsv").read_bytes() == whole


def test_export_after_starts_at_the_next_key(shared_cluster: Cluster) -> None:
    assert shared_cluster.kv(stdin=b"put z:1 a\nput z:2 b\nput z:3 c\n").code == 0
    assert shared_cluster.kv("export", "z:", "--after", "z:1", "--format", "tsv").out == b"z:2\tb\nz:3\tc\n"


@pytest.mark.parametrize("command", ["export", "export --no-snapshot", "scan --snapshot"])
def test_a_closed_pipe_ends_an_export_silently(shared_cluster: Cluster, command: str) -> None:
    assert shared_cluster.kv(stdin=b"".join(b"put long:%d %s\n" % (n, b"x" * 5000) for n in range(100))).code == 0
    with subprocess.Popen(
        [str(BIN / "raftkv-kv"), *command.split(), "long:"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=clean_environment(RAFTKV_CONTROLLERS=shared_cluster.addresses),
    ) as program:
        assert program.stdout is not None and program.stderr is not None
        assert program.stdout.readline().startswith((b"long:0\tx", b'{"raftkv_export"'))
        program.stdout.close()
        assert program.stderr.read() == b""
        assert program.wait(HANG_S) == 1
