"""Gives each command that writes, deletes or reconfigures an empty value, as an unset variable does.

Every argument and option has a row in testdata/empty_values/, with the exit code, the message and the effect. The rows
are derived from the command tables, so a new option fails this test, and a new command must be added to VALID or
READ_ONLY. RAFTKV_REWRITE=1 records the rows; only those in HARMLESS may succeed, and no other may write.
"""

import asyncio
import re
import shlex
import subprocess
from pathlib import Path

import pytest

import raftkv
from raftkv.cli import interrupts, main
from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.interpreter import programs
from raftkv.cli.tools import catalogue
from tests.cli.clusters import BIN, clean_environment, run
from tests.cli.golden import agrees
from tests.nobody import NOBODY
from tests.ports import free_base_port
from tests.waiting import HANG_S

DAEMON = f"--id 0 --listen {NOBODY} --peers 0={NOBODY} --data-dir d"
VALID = {
    "raftkv-kv": [
        "put a v", "append a v", "incr a 1", "delete a", "delete --prefix p: --yes", "cas a 1 2", "expire a 1h",
        "persist a", "import pairs.csv --overwrite", "commit", f"txn resolve {'0' * 32}", "lock l -- true",
        "elect l v -- true", "keep l v -- true", "edit a", "cp a b", "mv p: q: --recursive",
        "import pairs.csv --prefix p: --prune --trust-end --yes", "undo a", "undo --prefix p: --since 0s --yes",
    ],
    "raftkv-ctl": [
        "init", "scale 1", "drain node", "decommission node", "repair on", f"join 2:{NOBODY}", "leave 2", "move 0 1",
        "balance", f"replace 1/0 {NOBODY}", f"add 1/1={NOBODY}", "remove 1/1", "lead 1/0", "upgrade", "backup saved",
        "restore saved --only p: --overwrite", "secret app", "allow app write p:", "deny app write p:", "auth off",
        "retain r: 1h", "retain r: --off --yes",
    ],
    "raftkv": [
        f"node --listen {NOBODY} --join {NOBODY} --data-dir d", f"controller {DAEMON}",
        f"shardkv --gid 1 {DAEMON} --controllers {NOBODY}", f"coordinator {DAEMON} --controllers {NOBODY}",
        "local up", "local down --wipe", "local add 1/3", "local remove 1/2", "local kill 1/0", "local pause 1/0",
        "local resume 1/0", "local start 1/0", "secure pki --hosts a", "setup a.setup", "salvage d --to new",
        "bench",
    ],
}  # fmt: skip
"""Valid lines with all their arguments. Each row changes one word of such a line, or adds an option."""
READ_ONLY = {
    "raftkv-kv": "get show exists where ls scan count watch ttl export tree diff begin abort locks changes "
    "help ping version exit",
    "raftkv-ctl": "nodes wait plan query status top events shards verify backups txns hot slow clients report users "
    "help ping version exit",
    "raftkv": "http health status logs demo top manual completion sim check",
}
WITH_PROGRAM_OPTIONS = ("delete --prefix p: --yes", "repair on")
"""All commands of a program share its options and variables, so one line has their rows."""
STUBBED = (
    "raftkv.cli.tools.node.run_node",
    "raftkv.daemons.process.main.run_daemon",
    "raftkv.cli.tools.local.cluster.up",
    "raftkv.cli.tools.bench._measure",
)
HARMLESS = {
    "the empty key and the empty value are ordinary data": r"(put|append|incr|delete|cas|keep|edit) .*: argument \w",
    "this selects neither keys nor a cluster": r".*: (RAFTKV_(OUTPUT|TIMEOUT|KEEP_GOING|PIPELINE)|--zone|--notify-.*)",
    "an empty switch counts as unset, and turns nothing on": r".*: RAFTKV_INSECURE",
}
DATA = dict.fromkeys((b"a", b"p:1", b"p:2"), b"1")
PROGRAMS = {row.path: row for row in catalogue.programs()}


def commands_of(program):
    return [row for row in PROGRAMS[program].all() if not row.below and row.path.split()[0] == program]


def variations(program, line):
    """Yield the label, the arguments and the empty variable of each row."""
    (command,) = (row for row in commands_of(program) if f"{program} {line} ".startswith(f"{row.path} "))
    words, first = line.split(), command.path.count(" ")
    end = words.index("--") if "--" in words else len(words)
    for at in [*range(first, first + len(command.words)), *range(end + 1, len(words))]:
        if not words[at].startswith("--"):
            yield f"argument {words[at]}", [*words[:at], "", *words[at + 1 :]], None
    shared = PROGRAMS[program].options
    for option in [*(each for each in command.options if each not in shared), *shared * (line in WITH_PROGRAM_OPTIONS)]:
        name = option.names[-1]
        empty = [name, ""] if option.metavar else [f"{name}="]
        at, replaced = (words.index(name), len(empty)) if name in words else (end, 0)
        yield name, [*words[:at], *empty, *words[at + replaced :]], None
        if option.variable and (line in WITH_PROGRAM_OPTIONS or name == "--data-dir"):
            yield option.variable, [*words[:at], *words[at + replaced :]], option.variable


@pytest.mark.parametrize("program", PROGRAMS)
def test_every_command_has_a_line_or_is_read_only(program):
    tested = {line.removeprefix("local ").split()[0] for line in VALID[program]}
    assert tested == {row.name for row in commands_of(program)} - set(READ_ONLY[program].split())
    if program != "raftkv":
        assert tested >= {each.name.lower() for each in programs.command_table(program).commands if each.writes}


@pytest.fixture
def kv(tmp_path, monkeypatch):
    """A client of a cluster of one node, which has the user `app` and the backup `saved`."""
    address = f"127.0.0.1:{free_base_port()}"
    monkeypatch.chdir(tmp_path)
    Path("config.toml").write_text(
        f'controllers = "{address}"\ntimeout = {HANG_S}\ncontexts.b.controllers = "{NOBODY}"'
    )
    Path("pairs.csv").write_text("key,value\na,imported\n")
    monkeypatch.setenv("RAFTKV_CONFIG", str(tmp_path / "config.toml"))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setenv("VISUAL", "sh -c 'echo edited > $0'")
    for variable in ("RAFTKV_DATA_DIR", "RAFTKV_CONTROLLERS"):
        monkeypatch.delenv(variable, raising=False)

    def ctl(script):
        ran = run("raftkv-ctl", stdin=script, RAFTKV_CONFIG="config.toml")
        assert ran.code == 0, ran.err

    command = [BIN / "raftkv", "node", "--listen", address, "--join", address, "--data-dir", "node"]
    with subprocess.Popen(command, env=clean_environment(), stdout=subprocess.PIPE) as node:
        try:
            node.stdout.readline()
            ctl(b"init --replicas 1 --groups 1 --shards 2\nsecret app")
            with raftkv.connect() as client:
                for key in DATA:
                    client.put(key, "saved")
                ctl(b"backup saved")
                yield client
        finally:
            node.terminate()


def reset(kv):
    """Make the cluster hold DATA, and return how it differed."""
    found, changes = {key: each.value for key, each in kv.scan("")}, []
    for key in sorted(found.keys() | DATA.keys()):
        if found.get(key) != DATA.get(key):
            name = shlex.quote(key.decode())
            changes.append(f"sets {name}={found[key].decode()}" if key in found else f"deletes {name}")
            kv.put(key, DATA[key]) if key in DATA else kv.delete(key)
    return changes


@pytest.mark.long
def test_empty_values_have_the_pinned_results(kv, tmp_path, monkeypatch, capsys):
    def start(*_, **__):
        raise LocalFailure("(starts)", 0)

    for name in STUBBED:
        monkeypatch.setattr(name, start)
    monkeypatch.setattr(interrupts, "run", lambda work, _=None: asyncio.run(work))
    for name in ("raise_once", "ignore"):  # leave pytest's signal handlers alone
        monkeypatch.setattr(interrupts, name, lambda: None)

    def row(program, label, words, variable):
        files = set(tmp_path.iterdir())
        with monkeypatch.context() as patch:
            if variable:
                patch.setenv(variable, "")
            code = main._run_click(words) if program == "raftkv" else programs.main(program, words)
        errors = capsys.readouterr().err.replace(str(tmp_path), "$PWD").splitlines()
        messages = [re.split(r"; | \((?:see|version) |: usage", line.split(": ", 1)[-1])[0] for line in errors]
        created = [f"creates {path.name}" for path in sorted(set(tmp_path.iterdir()) - files)]
        return f"  {label.replace(NOBODY, 'ADDRESS'):<26} " + " | ".join(
            [str(int(code)), *messages, *reset(kv), *created]
        )

    reset(kv)
    for program, lines in VALID.items():
        rows = []
        for line in lines:
            rows.append(line)
            for label, *change in variations(program, line):
                rows.append(found := row(program, label, *change))
                is_harmless = any(re.fullmatch(pattern, f"{line}: {label}") for pattern in HARMLESS.values())
                assert is_harmless or not re.search(r"  0\b| \| (sets|deletes|creates) ", found), (line, found)
        agrees(f"empty_values/{program}.txt", re.sub(r"127\.0\.0\.1:\d+", "ADDRESS", "\n".join(rows)) + "\n")
