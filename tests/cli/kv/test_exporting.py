"""Export with an in-memory client: formats, errors, resuming, and round trips through Import."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftkv.cli.exit_codes import ExitCode
from raftkv.cli.files.directories import DirectoryWriter
from raftkv.cli.interpreter.words import quote_word
from raftkv.cli.output.printers import Printer
from raftkv.protocol.errors import Timeout, Unavailable
from tests.cli.fakes import FakeValue, Shell
from tests.cli.kv.transfer_rig import filled, one, run, stored
from tests.cli.scripts import run as run_script
from tests.cli.strategies import ANY
from tests.waiting import HANG_S

STORES = st.dictionaries(ANY, ANY, max_size=4)
ONE_FILE = settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Files have short names, as messages show them."""
    monkeypatch.chdir(tmp_path)


@pytest.mark.long
@pytest.mark.parametrize(
    "words",
    [
        ("export",),
        ("export", "--format", "tsv"),
        ("export", "--format", "text"),
        ("export", "--format", "jsonl"),
        ("scan", "--format", "text"),
        ("scan", "-o", "json"),
    ],
)
@ONE_FILE
@given(pairs=STORES)
def test_export_and_import_round_trip_any_bytes(words: tuple[str, ...], pairs: dict[bytes, bytes]) -> None:
    source, target = filled(pairs), Shell()
    run(source, *words)
    written = source.out.getvalue()
    Path("pairs").write_bytes(written)
    stated = words[1:] if words[0] == "export" else () if written else ("--format", "jsonl")
    assert run(target, "import", "pairs", *stated) is ExitCode.DONE
    assert stored(target) == pairs
    again = filled(stored(target))
    run(again, *words)
    assert again.out.getvalue() == written


@pytest.mark.long
@ONE_FILE
@given(pairs=STORES)
def test_json_output_of_get_can_be_imported(pairs: dict[bytes, bytes]) -> None:
    source, target = filled(pairs, "json"), Shell()
    for key in pairs:
        run(source, "get", "--", key.decode("utf-8", "surrogateescape").replace("\0", "") or "x")
    lines = [line for line in source.out.getvalue().splitlines(keepends=True) if b'"value": null' not in line]
    Path("pairs").write_bytes(b"".join(lines))
    assert run(target, "import", "pairs", *(() if lines else ("--format", "jsonl"))) is ExitCode.DONE
    assert stored(target) == {key: value for key, value in pairs.items() if b"\0" not in key and key}


@pytest.mark.long
@ONE_FILE
@given(pairs=STORES)
def test_put_lines_store_the_same_bytes(pairs: dict[bytes, bytes], tmp_path: Path) -> None:
    shell = Shell()
    lines = b"".join(b"put -- %s %s\n" % (quote_word(key), quote_word(value)) for key, value in pairs.items())
    assert run_script(shell, lines, tmp_path)[0] is ExitCode.DONE
    assert stored(shell) == pairs


def test_text_is_readable() -> None:
    shell = filled({"Zoë".encode(): "Ωμέγα\n\\".encode()})
    run(shell, "export", "--format", "text")
    assert shell.out.getvalue().decode() == "# raftkv text 1\nZoë\tΩμέγα\\n\\\\\n"
    shell = filled({"Zoë".encode(): b"1"})
    run(shell, "scan", "--keys", "--format", "text")
    assert shell.out.getvalue().decode() == "# raftkv text 1\nZoë\n"


@pytest.mark.parametrize("form", ["text", "jsonl"])
def test_imported_keys_keep_their_remaining_ttl(form: str) -> None:
    source, target = Shell(), Shell()
    source.fakes.kv_client.data = {b"a": FakeValue(b"1", 1), b"b": FakeValue(b"2", 2, 1000.0, 7)}
    run(source, "export", "--format", form)
    Path("pairs").write_bytes(source.out.getvalue())
    assert run(target, "import", "pairs") is ExitCode.DONE
    found = target.fakes.kv_client.data
    assert found[b"a"].ttl_s is None
    assert 1000 - HANG_S < (found[b"b"].ttl_s or 0) <= 1000


@pytest.mark.parametrize("options", ["--format tsv", "--format env", "--directory out"])
def test_a_format_without_ttls_fails_at_one_unless_they_are_dropped(options: str, capsys) -> None:
    shell = Shell()
    shell.fakes.kv_client.data = {b"b": FakeValue(b"2", 2, 1000.0, 7)}
    assert run(shell, "export", *options.split()) is ExitCode.REFUSED
    assert "key b has a TTL" in capsys.readouterr().err and not shell.out.getvalue() and not Path("out").exists()
    assert run(shell, "export", *options.split(), "--drop-ttls") is ExitCode.DONE
    assert shell.out.getvalue() in (b"b\t2\n", b"b=2\n") or Path("out/b").read_text() == "2"


def test_ttls_are_dropped_on_request_in_any_format() -> None:
    shell = Shell()
    shell.fakes.kv_client.data = {b"b": FakeValue(b"2", 2, 1000.0, 7)}
    assert run(shell, "export", "--format", "jsonl", "--drop-ttls") is ExitCode.DONE
    assert shell.out.getvalue() == b'{"key": "b", "value": "2"}\n'


@pytest.mark.parametrize("output", ["json", "table", "plain"])
def test_the_default_export_has_a_header_and_an_end_record(output: str) -> None:
    shell = filled({b"a": b"1"}, output)
    assert run(shell, "export") is ExitCode.DONE
    assert shell.out.getvalue() == b'{"raftkv_export": 1}\n{"key": "a", "value": "1"}\n{"raftkv_export_end": 1}\n'


def test_exported_files_are_private() -> None:
    assert run(filled({b"db/password": b"1"}), "export", "--directory", "out") is ExitCode.DONE
    assert [Path(name).stat().st_mode & 0o077 for name in ("out", "out/db", "out/db/password")] == [0, 0, 0]


@pytest.mark.parametrize("options", [(), ("--snapshot",), ("--format", "tsv"), ("--directory", "out")])
def test_an_export_that_gets_no_snapshot_names_the_option(options: tuple[str, ...], capsys) -> None:
    shell = filled({b"a": b"1"})
    shell.fakes.kv_client.errors = {b"snapshot": Unavailable("no coordinator is registered")}
    assert run(shell, "export", *options) is ExitCode.UNAVAILABLE
    assert "--no-snapshot" in capsys.readouterr().err and not Path("out").exists()
    assert shell.out.getvalue() in (b"", b'{"raftkv_export": 1}\n')
    assert run(shell, "export", *options, "--no-snapshot") is (ExitCode.USAGE if len(options) == 1 else ExitCode.DONE)


def test_a_failed_export_has_no_end_record_and_releases_its_snapshot(capsys) -> None:
    shell = filled({b"a": b"1", b"b": b"2"})
    shell.fakes.kv_client.errors = {b"b": Timeout("no leader")}
    assert run(shell, "export") is ExitCode.UNAVAILABLE
    assert b"raftkv_export_end" not in shell.out.getvalue() and "start again" in capsys.readouterr().err
    assert shell.fakes.kv_client.order[-1] == ("close", b"snapshot")


def test_a_blocked_reader_does_not_block_the_renewal_of_the_snapshot() -> None:
    shell = filled({b"k%d" % number: b"v" * 100_000 for number in range(20)})
    read_end, write_end = os.pipe()

    async def export() -> bytes:
        running, printed = asyncio.create_task(one(shell, "export")), b""
        while not printed.endswith(b'{"raftkv_export_end": 20}\n'):  # only this loop empties the pipe
            await asyncio.sleep(0)
            with suppress(BlockingIOError):
                printed += os.read(read_end, 1 << 16)
        assert await running is ExitCode.DONE
        return printed

    os.set_blocking(read_end, False)
    os.set_blocking(write_end, False)  # a write that would block fails the export
    with open(read_end, "rb"), open(write_end, "wb", buffering=0) as stream:
        shell.printer = Printer("plain", stream)
        assert asyncio.run(asyncio.wait_for(export(), HANG_S)).count(b"\n") == 22


@pytest.mark.parametrize("form", [(), ("--format", "tsv")])
def test_a_failed_export_can_be_resumed(form: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    pairs = {b"it's %02d\n" % n: b"%d" % n for n in range(20)}
    shell, target, export = filled(pairs), Shell(), ("export", "--no-snapshot", *form)
    client = shell.fakes.kv_client
    client.errors = {b"it's 11\n": Timeout("no leader")}
    assert run(shell, *export, "it") is ExitCode.UNAVAILABLE
    said = capsys.readouterr().err
    assert "to resume" in said and r"the same command with --after 'it\x27s 10\n' and append its output" in said
    del client.errors[b"it's 11\n"]
    assert run(shell, *export, "it", "--after", r"it\x27s 10\n") is ExitCode.DONE
    Path("appended").write_bytes(shell.out.getvalue())
    assert run(target, "import", "appended", *form) is ExitCode.DONE
    assert stored(target) == pairs and shell.out.getvalue().count(b"it's 10") == (1 if form else 2)
    client.errors = {b"it's 00\n": Timeout("no leader")}
    assert run(shell, *export) is ExitCode.UNAVAILABLE
    assert "no key was read: start again" in capsys.readouterr().err


def test_an_interrupted_export_says_how_to_resume(capsys: pytest.CaptureFixture[str]) -> None:
    shell = filled({b"k%d" % n: b"v" for n in range(5)})

    async def interrupted() -> None:
        shell.fakes.kv_client.gates = {b"k4": asyncio.Event()}  # k3 has been read, but isn't printed yet
        running = asyncio.get_running_loop().create_task(one(shell, "export", "--no-snapshot", "--format", "tsv"))
        while shell.out.getvalue().count(b"\n") < 3:
            await asyncio.sleep(0.001)
        shell.session.interrupt(running)
        with pytest.raises(asyncio.CancelledError):
            await running

    asyncio.run(interrupted())
    assert shell.out.getvalue() == b"k0\tv\nk1\tv\nk2\tv\n"
    expected = (
        "raftkv-kv: Export: interrupted; to resume, run the same command with --after k2 and append its output (>>)\n"
    )
    assert capsys.readouterr().err == expected


def test_no_request_is_in_flight_while_files_are_written(monkeypatch: pytest.MonkeyPatch) -> None:
    shell, add, was_answered = filled({b"a": b"1", b"b": b"2"}), DirectoryWriter.add, []

    async def export() -> ExitCode:
        gate = shell.fakes.kv_client.gates[b"b"] = asyncio.Event()
        monkeypatch.setattr(DirectoryWriter, "add", lambda *file: was_answered.append(gate.is_set()) or add(*file))
        exporting = asyncio.create_task(one(shell, "export", "--directory", "out"))
        for _ in range(100):
            await asyncio.sleep(0)
        gate.set()
        return await exporting

    assert asyncio.run(export()) is ExitCode.DONE
    assert was_answered == [True, True]
