"""Import with an in-memory client: write order, errors, and resuming."""

from __future__ import annotations

import asyncio
import gzip
import json
import os
import subprocess
import tracemalloc
from pathlib import Path

import pytest

from raftkv.cli.exit_codes import ExitCode
from raftkv.cli.files import pair_file
from raftkv.cli.interpreter.lines import LINE_BYTES_MAX
from raftkv.cli.kv import sources
from raftkv.protocol.errors import Busy, OutcomeUnknown, Timeout
from tests.cli.fakes import Shell
from tests.cli.files.compressors import COMPRESS
from tests.cli.kv.transfer_rig import filled, one, run, stored
from tests.cli.scripts import run as run_script


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Files have short names, as messages show them."""
    monkeypatch.chdir(tmp_path)


def file_of(tmp_path: Path, data: bytes) -> Path:
    (tmp_path / "pairs").write_bytes(data)
    return Path("pairs")


@pytest.mark.parametrize(
    ("data", "pairs"),
    [
        (b"", {}),
        (b"\n \n\r\n", {}),
        (b"a\t1\n\nb\t2\n  \n", {b"a": b"1", b"b": b"2"}),
        (b"a\t1\r\nb\t2\r\n", {b"a": b"1", b"b": b"2"}),
        (b"\xef\xbb\xbfa\t1\n", {b"a": b"1"}),
        (b'\xef\xbb\xbf{"key": "a", "value": "1"}\r\n', {b"a": b"1"}),
        (b"a\t1\na\t2\na\t3\n", {b"a": b"3"}),
        (b'{"key": "a", "value": "1"}\n\n{"key": "b", "value": "2"}', {b"a": b"1", b"b": b"2"}),
    ],
)
def test_blank_lines_crlf_and_byte_order_marks_are_accepted(
    data: bytes, pairs: dict[bytes, bytes], tmp_path: Path
) -> None:
    shell = Shell()
    assert run(shell, "import", file_of(tmp_path, data), *([] if pairs else ["--format", "tsv"])) is ExitCode.DONE
    assert stored(shell) == pairs


def test_json_output_has_the_counts(tmp_path: Path) -> None:
    shell = Shell(output="json")
    assert run(shell, "import", file_of(tmp_path, b"a\t1\n\nb\t2\n")) is ExitCode.DONE
    counts = {"pairs": 2, "lines": 3, "new": 2, "replaced": 0, "unchanged": 0}
    assert json.loads(shell.out.getvalue()) == {"ok": True, **counts}


@pytest.mark.long
def test_writes_are_batched_and_stay_in_order_per_key(tmp_path: Path) -> None:
    shell = Shell()
    client = shell.fakes.kv_client
    client.delays_s = {b"slow": 0.001}
    lines = [b"%s\t%d\n" % (b"slow" if n % 10 == 0 else b"k%d" % n, n) for n in range(4000)]
    assert run(shell, "import", file_of(tmp_path, b"".join(lines))) is ExitCode.DONE
    assert stored(shell)[b"slow"] == b"3990"
    assert len(client.data) == 3601
    assert len(client.committed) <= 20


@pytest.mark.long
@pytest.mark.parametrize(
    ("bad", "why"),
    [
        (b"no tab", 'there is no tab between key and value in "no tab"'),
        (b"a\tb\tc", 'there is more than one tab between key and value in "a\\tb\\tc"'),
        (b"k\t\xff", "column 3: the byte 0xff is not valid UTF-8"),
        (b"k\t" + b"x" * (LINE_BYTES_MAX + 100_000), f"a line is longer than {LINE_BYTES_MAX} bytes"),
    ],
)
def test_a_malformed_line_stops_the_import(
    bad: bytes, why: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """In the file's first part it is found before anything is stored. Later, the lines before it are stored."""
    shell = Shell()
    rest = b"\nk4\t4\n"
    assert run(shell, "import", file_of(tmp_path, b"k0\t0\nk1\t1\n\n" + bad + rest)) is ExitCode.USAGE
    if len(bad) < 1000:
        assert stored(shell) == {}
        said = capsys.readouterr().err
        assert f"Import pairs: line 4: {why}" in said
        assert said.endswith("; nothing was stored\n")
    shell.fakes.kv_client.delays_s = {b"k1999": 0.02}
    long = b"x" * 1000
    before = b"".join(b"k%d\t%s\n" % (n, long) for n in range(2000)) + b"\n"
    assert run(shell, "import", file_of(tmp_path, before + bad + rest), "--overwrite") is ExitCode.USAGE
    assert stored(shell).keys() - {b"k0", b"k1"} == {b"k%d" % n for n in range(2, 2000)}
    said = capsys.readouterr().err
    assert f"raftkv-kv: Import pairs: line 2002: {why}" in said
    assert said.endswith(
        "; lines up to 2000 are stored, later ones may be; to resume, run the same command with --from-line 2001\n"
    )


@pytest.mark.parametrize(
    ("first", "why"),
    [
        (b"just text", "no file name selects a format: specify --format, such as --format csv for a table"),
        (b'{"key": "a"', "line 1: invalid JSON: Expecting ',' delimiter"),
    ],
)
def test_the_first_line_determines_the_format(
    first: bytes, why: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = file_of(tmp_path, first + b"\n")
    assert run(Shell(), "import", path) is ExitCode.USAGE
    assert capsys.readouterr().err == f"raftkv-kv: Import pairs: {why}; nothing was stored\n"


def test_import_reports_the_format_and_a_summary(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    shell = filled({b"2": b"old", b"3": b"old"})
    text = '{"id": 1, "mail": "a"}\n{"id": 2, "mail": "b"}\n{"id": 3, "mail": "c"}\n{"id": 4, "mail": null}\n'
    path = file_of(tmp_path, gzip.compress(text.encode()))
    assert run(shell, "import", path, "--key", "id", "--value", "mail", "--overwrite") is ExitCode.DONE
    assert stored(shell) == {b"1": b"a", b"2": b"b", b"3": b"c"}
    assert capsys.readouterr().err == (
        "raftkv-kv: Import pairs: one JSON object per key (jsonl)\n"
        "raftkv-kv: Import pairs: line 4: skipped: the value is null\n"
        "raftkv-kv: Import pairs: 3 pairs stored: 1 new, 2 replaced; 1 skipped (no value)\n"
    )


@pytest.mark.long
def test_a_dry_run_shows_the_first_pairs_and_counts_all(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    shell = Shell()
    path = file_of(tmp_path, b"".join(b"k%02d\t%d\n" % (n, n) for n in range(50)))
    assert run(shell, "import", path, "--dry-run") is ExitCode.DONE
    assert stored(shell) == {}
    assert shell.out.getvalue() == b"".join(b"k%02d\t%d\n" % (n, n) for n in range(10))
    assert capsys.readouterr().err.endswith("raftkv-kv: Import pairs: 50 pairs; nothing was stored\n")
    path = file_of(tmp_path, b"k\t%s\n" % (b"x" * 1000) * 2000 + b"nonsense\n")
    assert run(shell, "import", path, "--dry-run") is ExitCode.USAGE
    assert "line 2001: there is no tab" in capsys.readouterr().err


def test_an_explicit_format_overrides_detection(tmp_path: Path) -> None:
    shell = Shell()
    path = file_of(tmp_path, b'{"key":\t"a", "value": "1"}\n')
    assert run(shell, "import", path, "--format", "jsonl") is ExitCode.DONE
    assert stored(shell) == {b"a": b"1"}


@pytest.mark.long
@pytest.mark.parametrize(
    ("error", "code"),
    [
        (Timeout("no leader"), ExitCode.UNAVAILABLE),
        (OutcomeUnknown("put"), ExitCode.OUTCOME_UNKNOWN),
        (Busy("queue"), ExitCode.REFUSED),
    ],
)
def test_an_import_can_be_resumed_after_a_failed_write(
    error: Timeout | OutcomeUnknown | Busy, code: ExitCode, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shell = Shell()
    client = shell.fakes.kv_client
    client.errors = {b"k2500": error}
    path = file_of(tmp_path, b"".join(b"k%d\t%d\n" % (n, n) for n in range(5000)))
    assert run(shell, "import", path) is code
    said = capsys.readouterr().err
    lines = int(said.split("lines up to ")[1].split()[0])
    assert f"line {lines + 1}: key k{lines}: {error}" in said  # the first of the batch
    assert 500 < lines <= 2500
    assert said.endswith(
        f"; lines up to {lines} are stored, later ones may be; "
        f"to resume, run the same command with --from-line {lines + 1}\n"
    )
    assert all(b"k%d" % n in client.data for n in range(lines))
    assert b"k2500" not in client.data
    client.errors.clear()
    client.order.clear()
    before = set(client.data)
    assert run(shell, "import", path, "--from-line", str(lines + 1)) is ExitCode.DONE
    assert stored(shell) == {b"k%d" % n: b"%d" % n for n in range(5000)}
    assert {key for verb, key in client.order if verb == "txn put"} == client.data.keys() - before


def test_a_write_after_a_failed_one_of_the_same_key_is_not_sent(tmp_path: Path) -> None:
    shell = Shell()
    shell.fakes.kv_client.errors = {b"k0": Busy("queue")}
    assert run(shell, "import", file_of(tmp_path, b"k0\t1\n" + b"k\t1\n" * 1000 + b"k0\t2\n")) is ExitCode.REFUSED
    assert shell.fakes.kv_client.order.count(("txn put", b"k0")) == 1


@pytest.mark.long
def test_ctrl_c_names_the_line_to_resume_from(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    shell = Shell()
    client = shell.fakes.kv_client
    path = file_of(tmp_path, b"".join(b"k%d\t%d\n" % (n, n) for n in range(5000)))

    async def interrupted() -> None:
        client.gates = {b"k2500": asyncio.Event()}
        running = asyncio.get_running_loop().create_task(one(shell, "import", path))
        while client.in_flight != 1 or len(client.data) < 2000:
            await asyncio.sleep(0.01)
        shell.session.interrupt(running)
        with pytest.raises(asyncio.CancelledError):
            await running

    asyncio.run(interrupted())
    said = capsys.readouterr().err
    lines = int(said.split("interrupted; lines up to ")[1].split()[0])
    assert 500 < lines <= 2500
    assert f"later ones may be; to resume, run the same command with --from-line {lines + 1}\n" in said
    client.gates = {}
    assert run(shell, "import", path, "--from-line", str(lines + 1)) is ExitCode.DONE
    assert stored(shell) == {b"k%d" % n: b"%d" % n for n in range(5000)}


def test_ctrl_c_works_while_lines_are_skipped(tmp_path: Path) -> None:
    shell = Shell()
    path = file_of(tmp_path, b"k\t1\n" * 2_000_000)

    async def interrupted() -> None:
        running = asyncio.get_running_loop().create_task(one(shell, "import", path, "--from-line", "2000000"))
        await asyncio.sleep(0)
        shell.session.interrupt(running)
        with pytest.raises(asyncio.CancelledError):
            await running

    asyncio.run(interrupted())
    assert stored(shell) == {}


@pytest.mark.long
def test_from_line_can_skip_a_line_that_is_too_long(tmp_path: Path) -> None:
    shell = Shell()
    path = file_of(tmp_path, b"a\t1\nb\t" + b"x" * (LINE_BYTES_MAX + 100_000) + b"\nc\t3\n")
    assert run(shell, "import", path) is ExitCode.USAGE
    assert stored(shell) == {b"a": b"1"}
    assert run(shell, "import", path, "--from-line", "3") is ExitCode.DONE
    assert stored(shell) == {b"a": b"1", b"c": b"3"}


def test_from_line_may_be_one_after_the_last_but_not_more(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    shell = Shell()
    path = file_of(tmp_path, b"a\t1\nb\t2\n")
    assert run(shell, "import", path, "--from-line", "3") is ExitCode.DONE
    assert run(shell, "import", path, "--from-line", "4") is ExitCode.USAGE
    assert capsys.readouterr().err.endswith("raftkv-kv: Import pairs: --from-line 4: the file has only 2 lines\n")
    assert stored(shell) == {}


def test_only_a_one_shot_command_imports_standard_input(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    shell = Shell()
    with file_of(tmp_path, b"a\t1\nb\t2\n").open("rb") as file:
        monkeypatch.setattr(sources, "STDIN", file.fileno())
        assert run(shell, "import", "-") is ExitCode.DONE
        os.fstat(file.fileno())  # Import must not close standard input
    assert stored(shell) == {b"a": b"1", b"b": b"2"}
    assert run_script(Shell(), b"import -\n", tmp_path)[0] is ExitCode.USAGE
    assert (
        "line 1: Import: - (standard input) can't be used in a script or the shell: specify a file"
        in capsys.readouterr().err
    )
    monkeypatch.setattr("sys.stdin", None)
    assert run(Shell(), "import", "-") is ExitCode.USAGE
    assert capsys.readouterr().err == "raftkv-kv: Import: standard input is closed: specify a file\n"


def test_a_pipe_is_imported_as_data_arrives(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shell = Shell()
    read_end, write_end = os.pipe()
    monkeypatch.setattr(sources, "STDIN", read_end)

    async def dialogue() -> ExitCode:
        running = asyncio.get_running_loop().create_task(one(shell, "import", "-", "--format", "tsv"))
        os.write(write_end, b"a\t1\nb")
        while b"a" not in shell.fakes.kv_client.data:
            await asyncio.sleep(0.001)
        os.write(write_end, b"\t2\nc\t3\n")
        os.close(write_end)
        return await running

    assert asyncio.run(dialogue()) is ExitCode.DONE
    os.close(read_end)
    assert stored(shell) == {b"a": b"1", b"b": b"2", b"c": b"3"}


def test_records_from_a_slow_pipe_are_stored_before_it_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    shell = Shell()
    read_end, write_end = os.pipe()
    monkeypatch.setattr(sources, "STDIN", read_end)

    async def dialogue() -> ExitCode:
        running = asyncio.get_running_loop().create_task(one(shell, "import", "-", "--format", "tsv"))
        for number in range(100):
            os.write(write_end, b"k%d\t1\n" % number)
            await asyncio.sleep(0.05)
            if b"k0" in shell.fakes.kv_client.data:
                break
        assert number < 99
        os.close(write_end)
        return await running

    assert asyncio.run(dialogue()) is ExitCode.DONE
    os.close(read_end)


def test_a_failed_write_stops_the_import_while_the_pipe_is_idle(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    shell = Shell()
    shell.fakes.kv_client.errors = {b"b": Busy("queue")}
    shell.fakes.kv_client.delays_s = {b"b": 0.02}
    read_end, write_end = os.pipe()
    monkeypatch.setattr(sources, "STDIN", read_end)
    os.write(write_end, b"a\t1\nb\t2\n")
    assert run(shell, "import", "-", "--format", "tsv") is ExitCode.REFUSED
    assert "line 2: key b: the server is busy: queue; try again later; lines up to 1 are" in capsys.readouterr().err
    os.close(write_end)
    os.close(read_end)


def test_an_unreadable_file_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(Shell(), "import", Path("n" * 80)) is ExitCode.USAGE
    expected = f"raftkv-kv: Import: can't read {'n' * 80}: No such file or directory; use - for standard input\n"
    assert capsys.readouterr().err == expected


def test_import_and_export_are_refused_inside_a_transaction(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file_of(tmp_path, b"a\t1\n")
    for line in (b"import pairs", b"export"):
        code, _ = run_script(Shell(), b"begin\n" + line + b"\n", tmp_path)
        assert code is ExitCode.USAGE
        assert "is not allowed inside a transaction" in capsys.readouterr().err


def run_on_pipe(shell: Shell, path: Path, monkeypatch: pytest.MonkeyPatch) -> ExitCode:
    with subprocess.Popen(["cat", path], stdout=subprocess.PIPE) as cat:
        assert cat.stdout is not None
        monkeypatch.setattr(sources, "STDIN", cat.stdout.fileno())
        return run(shell, "import", "-")


LONG = b"".join(b"k%03d\t%s\n" % (n, b"x" * 10_000) for n in range(300))
"""More than the first part."""


@pytest.mark.long
@pytest.mark.parametrize("is_pipe", [False, True])
def test_nothing_of_a_damaged_gzip_file_is_stored(
    is_pipe: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(pair_file, "SPOOLED_BYTES_MAX", 1000)
    good = gzip.compress(LONG, compresslevel=0)
    for data, pairs in ((good.replace(b"k001\tx", b"k001\ty"), 0), (good[:-4], 0), (good, 300)):
        shell, path = Shell(), file_of(tmp_path, data)
        code = run_on_pipe(shell, path, monkeypatch) if is_pipe else run(shell, "import", path)
        assert (code, len(stored(shell))) == (ExitCode.DONE if pairs else ExitCode.USAGE, pairs)
        assert capsys.readouterr().err.endswith("0 replaced\n" if pairs else "; nothing was stored\n")


@pytest.mark.long
@pytest.mark.parametrize("kind", COMPRESS)
def test_memory_does_not_grow_with_the_decompressed_size(kind: str, tmp_path: Path) -> None:
    path = file_of(tmp_path, COMPRESS[kind](b"k\t" + b"x" * 1_000_000 + b"\n") * 60)
    tracemalloc.start()
    try:
        assert run(Shell(), "import", path, "--dry-run", "--from-line", "60") is ExitCode.DONE
        assert tracemalloc.get_traced_memory()[1] < 30_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.long
def test_a_late_ambiguous_line_stops_a_file_and_a_pipe_alike(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    shell, piped, path = Shell(), Shell(), file_of(tmp_path, LONG + b"z\tdir\\temp\n")
    assert run(shell, "import", path) is run_on_pipe(piped, path, monkeypatch) is ExitCode.USAGE
    assert capsys.readouterr().err.count("line 301: the backslashes in dir\\temp are ambiguous") == 2
    assert (stored(shell), len(stored(shell))) == (stored(piped), 300)
    assert run(shell, "import", path, "--format", "scan", "--from-line", "301") is ExitCode.DONE
    assert stored(shell)[b"z"] == b"dir\\temp"


@pytest.mark.long
def test_a_truncated_export_stores_no_truncated_value(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for text in (b"# raftkv text 1\nk\t2500\texpires_unix_ms=4102444800000\n", b'{"key": "k", "value": "2500"}\n'):
        for size in range(len(text)):
            shell = Shell()
            run(shell, "import", file_of(tmp_path, text[:size]))
            assert stored(shell) in ({}, {b"k": b"2500"})
    assert "line 2: the file may be truncated" in capsys.readouterr().err
    shell, path = Shell(), file_of(tmp_path, b"a\t1\nk\t25")
    assert (run(shell, "import", path, "--format", "tsv"), stored(shell).get(b"k")) == (ExitCode.USAGE, None)
    assert (run(shell, "import", path, "--trust-end"), stored(shell)[b"k"]) == (ExitCode.DONE, b"25")


@pytest.mark.parametrize("options", [(), ("--dry-run",)])
@pytest.mark.parametrize(
    ("data", "notes"),
    [
        (
            b"Title,\n,\nkey,value\na,1\n , \n",
            [
                "line 1: skipped as a title: Title,",
                "lines 2, 5: skipped: all",
                "line 3: skipped as a header: key,value",
            ],
        ),
        (b"a\t1\texpires_unix_ms=5\nb\t1\texpires_unix_ms=5\n", ["lines 1-2: skipped: the key has expired"]),
        (
            b'{"key": "a", "value": null}\n\n' * 21,
            ["lines 1, 3, 5, ", "37, 39: skipped: the value", "line 41: skipped"],
        ),
    ],
)
def test_skipped_records_are_reported_with_their_lines(
    data: bytes, notes: list[str], options: tuple[str, ...], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options += ("--format", "csv") if data.startswith(b"Title") else ()
    assert run(Shell(), "import", file_of(tmp_path, data), *options) is ExitCode.DONE
    said = capsys.readouterr().err
    assert [note for note in notes if note not in said] == []
