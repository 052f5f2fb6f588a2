"""`raftkv local logs`, on the log files of a stopped cluster."""

import signal
import subprocess

import pytest

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.tools.local import logs
from raftkv.cli.tools.local.state import new_state, save
from tests.cli.clusters import BIN
from tests.waiting import HANG_S

T = "2027-01-01T00:00:0"


@pytest.fixture
def files(tmp_path):
    save(tmp_path, new_state(1, 2, 1, 1, 0))
    (tmp_path / "logs").mkdir()
    first, second = (tmp_path / "logs" / name for name in ("group-1-0.log", "controller-2.log"))
    first.write_bytes(f"{T}1.000 a\nTraceback\n{T}3.000 \x1b[2J\r".encode() + b"\xff\n")
    second.write_text(f'{T}0.500 b\n{{"time": "{T}2.000Z"}}\n')
    return first, second


def printed(capsys):
    return [" ".join(line.replace(T, "").split()) for line in capsys.readouterr().out.splitlines()]


def test_logs_are_merged_by_time_and_escaped(files, tmp_path, capsys):
    logs.print_logs(tmp_path, [], None, False)
    assert printed(capsys) == [
        "controller/2 | 0.500 b",
        "1/0 | 1.000 a",
        "1/0 | Traceback",
        'controller/2 | {"time": "2.000Z"}',
        r"1/0 | 3.000 \x1b[2J\r\xff",
    ]


@pytest.mark.parametrize(("names", "tail", "lines"), [([], 1, 2), ([], 0, 0), (["1/0", "1/0"], 2, 2), (["1/1"], 9, 0)])
def test_tail_applies_to_each_named_replica(files, tmp_path, capsys, names, tail, lines):
    logs.print_logs(tmp_path, names, tail, False)
    assert len(printed(capsys)) == lines


def test_an_unknown_replica_is_refused(files, tmp_path):
    with pytest.raises(UsageError, match="there is no replica 2/0"):
        logs.print_logs(tmp_path, ["2/0"], None, False)


def test_follow_survives_partial_lines_rotation_and_new_replicas(files, tmp_path, capsys, monkeypatch):
    def changes():
        first, second = files
        with first.open("ab", buffering=0) as file:
            yield file.write(b"half")
            yield file.write(b" and half\n")
        yield first.rename(first.with_suffix(".1"))
        yield first.write_text("rotated" + " " * 200 + "\n")
        yield second.write_text("truncated\n")
        save(tmp_path, new_state(1, 3, 1, 1, 0))
        yield first.with_name("group-1-2.log").write_text("added\n")
        raise KeyboardInterrupt

    steps = changes()
    monkeypatch.setattr(logs.time, "sleep", lambda _: next(steps))
    with pytest.raises(KeyboardInterrupt):
        logs.print_logs(tmp_path, [], 0, True)
    assert printed(capsys) == ["1/0 | half and half", "1/0 | rotated", "controller/2 | truncated", "1/2 | added"]


@pytest.mark.long
@pytest.mark.parametrize("is_interrupted", [True, False])
def test_follow_ends_quietly_on_ctrl_c_or_a_closed_pipe(files, tmp_path, is_interrupted):
    line = [BIN / "raftkv", "local", "logs", "-f", "--data-dir", tmp_path]
    with subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            process.send_signal(signal.SIGINT) if is_interrupted else process.stdout.close()
            assert (process.wait(HANG_S), process.stderr.read()) == (130 if is_interrupted else 1, b"")
        finally:
            process.kill()
