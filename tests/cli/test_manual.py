"""What the manual shows is what happens: its commands, sessions and programs are carried out on clusters."""

from __future__ import annotations

import contextlib
import io
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pexpect
import pytest

from raftkv.cli.tools.manual.pages import PATHS
from raftkv.protocol.timeouts import REDIS_S_MAX
from tests.cli.clusters import BIN, clean_environment, until_it_works
from tests.cli.terminal import Terminal
from tests.manual import agrees, blocks, steps
from tests.system.cluster import Cluster
from tests.system.resp import TOO_LATE
from tests.waiting import HANG_S, attempts, wait_until

SMALL = ("--groups", "2", "--replicas", "1", "--coordinators", "1", "--redis")
TOOLS = ("jq", "redis-cli")
"""What the pages use beside our own programs. A command is passed over where its tool isn't installed."""


class Home:
    """A user's home, with the cluster that `raftkv local up` starts there, and a folder to work in."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.environment = clean_environment(
            PATH=f"{BIN}{os.pathsep}{os.environ['PATH']}",
            XDG_DATA_HOME=str(folder / "data"),
            XDG_CONFIG_HOME=str(folder),
        )

    def run(self, command: str, timeout_s: float = HANG_S) -> str:
        """Type a command; what a terminal would show.

        Our programs find no terminal here. Where they would, they are told to print tables, as they do there.
        """
        last = command.rpartition("|")[2]
        on_terminal = "raftkv" in last and not re.search(r">[^&]", last)
        if on_terminal and re.match(r"raftkv-\w+ (scan|get \S+$|leave|join)|.* delete ", last, re.IGNORECASE):
            # Their output differs on a real terminal.
            options = {"cwd": self.folder, "env": {**self.environment, "TERM": "dumb"}, "timeout": timeout_s}
            with pexpect.spawn("bash", ["-c", command], **options) as child:
                return child.read().decode().replace("\r\n", "\n")
        if "sleep 1;" in command:  # the page gives a script a second for two lines; here the test waits for them
            waiting = command.replace("sleep 1;", 'until [ "$(wc -l < shown)" -ge 2 ]; do sleep 0.05; done;')
            command = f"{{ {waiting}; }} > shown 2>&1; cat shown; rm shown"
        done = subprocess.run(
            ["bash", "-c", command],
            cwd=self.folder,
            env={**self.environment, **({"RAFTKV_OUTPUT": "table"} if on_terminal else {})},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=timeout_s,
            check=False,
        )
        return done.stdout.decode()


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Home]:
    made = Home(tmp_path)
    try:
        yield made
    finally:
        made.run("raftkv local down --wipe")


@pytest.mark.release
@pytest.mark.parametrize(
    "pages",
    [
        "shell",
        "scripts",
        "import",
        "moving-in",
        "locks",
        "undo",
        "redis",
        "local groups",
    ],
)
def test_the_commands_print_what_the_pages_show(home: Home, pages: str) -> None:
    """Each case starts with an empty cluster. The pages of the containers are in tests/docker/test_tutorial.py."""
    chosen = [step for page in pages.split() for block in blocks(PATHS[page], "console") for step in steps(block)]
    assert len(chosen) >= 4
    if "local up" not in chosen[0][0]:
        home.run(f"raftkv local up {' '.join(SMALL)}")
    for command, shown in chosen:
        if any(tool in command.split() and shutil.which(tool) is None for tool in TOOLS):
            continue
        if "29480" in command:
            command = command.replace("29480", _redis_port(home))
        for _ in attempts(command):
            if not TOO_LATE.search(printed := home.run(command)):
                break
        assert agrees(shown, printed), f"$ {command}\n{printed}instead of\n{shown}"


@pytest.fixture
def two_clusters(shared_cluster: Cluster, raftkv_cluster, tmp_path: Path) -> Iterator[Home]:
    """A home whose default cluster is the shared one, and which has a context `standby`."""
    home, settings = Home(tmp_path), tmp_path / "config.toml"
    settings.write_text(f'[contexts.standby]\ncontrollers = "{",".join(raftkv_cluster.controllers)}"\n')
    home.environment |= {
        "RAFTKV_CONTROLLERS": shared_cluster.addresses,
        "RAFTKV_CONFIG": str(settings),
        "RAFTKV_TIMEOUT": str(HANG_S),
    }
    yield home
    assert home.run("raftkv-kv delete --all --yes > /dev/null") == ""


def test_the_recipes_print_what_the_page_shows(two_clusters: Home) -> None:
    chosen = [step for block in blocks("docs/using/recipes.md", "console") for step in steps(block)]
    assert len(chosen) >= 15
    for command, shown in chosen:
        printed = two_clusters.run(command)
        assert agrees(shown, printed), f"$ {command}\n{printed}instead of\n{shown}"


@pytest.mark.skipif(not shutil.which("jq"), reason="needs jq")
def test_the_recipe_for_sh_loses_no_concurrent_update(two_clusters: Home) -> None:
    (script,) = blocks("docs/using/recipes.md", "sh")
    (two_clusters.folder / "update").write_text(script.text)
    assert two_clusters.run("sh update > /dev/null 2>&1; echo $?") == "4\n"
    two_clusters.run("""raftkv-kv put limits '{"workers": 1}'""")
    codes = two_clusters.run("for _ in 1 2 3; do (sh update > /dev/null 2>&1; echo $?) & done; wait")
    assert (codes, two_clusters.run("raftkv-kv get limits | cat")) == ("0\n" * 3, '{"workers":4}\n')


@pytest.fixture
def job_queue(home: Home) -> Home:
    """A home with the cluster and the REDIS_URL that collections.md sets up."""
    if not shutil.which("jq"):
        pytest.skip("needs jq")
    (setup,) = blocks(PATHS["collections"], "sh", "Run Celery")
    home.environment |= {
        "RAFTKV_REPLICAS": "1",
        "RAFTKV_COORDINATORS": "1",
        "RAFTKV_UP_TIMEOUT": str(HANG_S),
        "RAFTKV_REDIS_TIMEOUT": f"{REDIS_S_MAX:g}",
    }
    printed = home.run(f"set -e\n{setup.text}echo $REDIS_URL | cat")
    home.environment["REDIS_URL"] = printed.splitlines()[-1]
    assert re.fullmatch(r"redis://127\.0\.0\.1:\d+", home.environment["REDIS_URL"]), printed
    return home


def _save_program(home: Home, heading: str, name: str) -> list[tuple[str, str]]:
    """Save the program in a section of collections.md, and return the section's commands with their output."""
    (program,) = blocks(PATHS["collections"], "python", heading)
    (home.folder / name).write_text(program.text)
    return [step for block in blocks(PATHS["collections"], "console", heading) for step in steps(block)]


@pytest.mark.long
def test_celery_runs_the_job_on_the_collections_page(job_queue: Home) -> None:
    (worker, banner), (producer, result) = _save_program(job_queue, "Run Celery", "tasks.py")
    log = job_queue.folder / "worker.log"
    options = {"cwd": job_queue.folder, "env": job_queue.environment, "start_new_session": True}
    with (
        log.open("wb") as output,
        subprocess.Popen(["bash", "-c", f"exec {worker}"], stdout=output, stderr=output, **options) as process,
    ):
        try:
            wait_until(lambda: process.poll() is not None or agrees(f"{banner}…\n", log.read_text()), log.read_text)
            assert process.poll() is None, log.read_text()
            assert job_queue.run(producer) == result, log.read_text()
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.long
def test_rq_runs_the_job_on_the_collections_page(job_queue: Home) -> None:
    producer, worker = _save_program(job_queue, "Run RQ", "jobs.py")
    for command, shown in (producer, worker):
        printed = job_queue.run(command)
        assert agrees(shown, printed), f"$ {command}\n{printed}instead of\n{shown}"


def _redis_port(home: Home) -> str:
    found = re.search(r'"redis": "127\.0\.0\.1:(\d+)"', home.run("raftkv local status -o json"))
    return found[1] if found else ""


def test_the_readme_removes_a_group_and_adds_it_again(home: Home) -> None:
    (block,) = blocks("README.md", "console")
    home.run("raftkv local up --coordinators 1")
    address = r"127\.0\.0\.1:\d+"
    actual = dict(zip(re.findall(address, block.text), re.findall(address, home.run("raftkv-ctl Query")), strict=False))
    for command, shown in steps(replace(block, text=re.sub(address, lambda found: actual[found[0]], block.text))):
        assert home.run(command) == shown, command


def test_the_first_session_of_the_readme(shared_cluster: Cluster, tmp_path: Path) -> None:
    (session,) = blocks("README.md", "text")
    shell = Terminal("raftkv-kv", controllers=shared_cluster.addresses, state_home=tmp_path)
    prompt = shell.prompt.removesuffix(">")
    _, *parts = re.split(r"^raftkv-kv local((?: \(txn: \d\))?>) ", session.text, flags=re.MULTILINE)
    prompts, typed = parts[::2], parts[1::2]
    assert len(typed) >= 5
    for text, following in zip(typed, [*prompts[1:], ">"], strict=True):
        line, _, shown = text.partition("\n")
        printed = _answer(shell, line, prompt + following)
        assert agrees(re.sub(r"\b[0-9a-f]{32}\b", "…", shown), printed), line


def _answer(shell: Terminal, line: str, prompt: str) -> str:
    """Type a line; what is printed between it and the next prompt, which must be this one."""
    shell.send(f"{line}\r")
    shell.wait_until(lambda lines: lines[-1] == prompt and any(shown.endswith(f"> {line}") for shown in lines))
    lines = shell.lines()
    typed = max(at for at, shown in enumerate(lines) if shown.endswith(f"> {line}"))
    return "".join(f"{shown}\n" for shown in lines[typed + 1 : -1])


@pytest.mark.parametrize("page", ["README.md", "docs/using/python.md", "docs/using/watch.md", "docs/using/locks.md"])
def test_the_programs_print_what_their_comments_say(shared_cluster: Cluster, page: str, monkeypatch) -> None:
    monkeypatch.setenv("RAFTKV_CONTROLLERS", shared_cluster.addresses)
    monkeypatch.setenv("RAFTKV_CONFIG", "")
    programs = blocks(page, "python")
    assert programs
    for program in programs:
        text = program.text
        printed = io.StringIO()
        with contextlib.redirect_stdout(printed):
            exec(compile(text, page, "exec"), {})
        shown = "".join(f"{line}\n" for line in re.findall(r"print\(.*\)  # (.+)$", text, re.MULTILINE))
        assert agrees(shown, printed.getvalue()), f"{text}\n{printed.getvalue()}"


@pytest.mark.release
def test_three_machines(tmp_path: Path) -> None:
    """The commands of three machines, on three addresses of the loopback network."""
    if not Path("/proc/sys/net/ipv4").exists():
        pytest.skip("only Linux has all of 127.0.0.0/8")
    daemons, client = [block.text for block in blocks(PATHS["hand-started"], "sh", "Start on several machines")]
    network = f"127.{os.getpid() // 250 % 250 + 1}.{os.getpid() % 250 + 1}."
    environment = clean_environment(PATH=f"{BIN}{os.pathsep}{os.environ['PATH']}")
    environment["XDG_CONFIG_HOME"] = str(tmp_path)
    (install,) = blocks(PATHS["hand-started"], "sh", "Install")
    ssh = f'cd {tmp_path}; ssh() {{ raftkv "${{@:3}}" --dir "etc${{1##*.}}"; }}\n'
    until_it_works(ssh + install.text.replace("10.0.0.", network), environment)
    daemons = daemons.replace("/etc/raftkv", f"{tmp_path}/etc$me").replace("/opt/raftkv/bin", str(BIN))
    lines = daemons.replace("\\\n", " ").replace("10.0.0.", network).splitlines()
    settings = [line for line in lines if not line.startswith(("raftkv ", "me="))]
    started: list[subprocess.Popen[bytes]] = []
    try:
        for me in (1, 2, 3):
            for command in (line for line in lines if line.startswith("raftkv ")):
                command = command.replace("/var/lib/raftkv", str(tmp_path / str(me)))
                script = "\n".join([f"me={me}", *settings, f"exec {command}"])
                with (tmp_path / f"{me}.log").open("ab") as log:
                    started.append(subprocess.Popen(["bash", "-c", script], env=environment, stdout=log, stderr=log))
        assert len(started) == 9
        export, *commands = client.replace("10.0.0.", network).splitlines()
        said = [until_it_works(f"{export}\n{command}", environment) for command in commands]
        assert [text.splitlines()[-1] for text in said] == ["OK", "healthy", "OK"]
    finally:
        for process in started:
            process.send_signal(signal.SIGTERM)
        ended = [process.wait(HANG_S) for process in started]
    assert ended == [0] * 9
