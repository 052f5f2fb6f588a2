"""What a newcomer does on a real terminal and a local cluster: browse keys, cause failures, and watch the events."""

import json
import re
import signal

import pytest

import raftkv
from tests.cli.clusters import local_up, run
from tests.cli.screen import Screen
from tests.cli.terminal import Terminal
from tests.waiting import HANG_S, wait_until

each_size = pytest.mark.parametrize("size", [(80, 24), (120, 40)], ids=str)
LONG_KEY = "config/services/payments/eu-west/timeout"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with local_up(tmp_path_factory.mktemp("cluster"), "--coordinators", "1") as made:
        with raftkv.connect(made.controllers, timeout_s=HANG_S) as kv:
            kv.put_many({f"user:{number}": "x" for number in range(3000)})
            kv.put_many({LONG_KEY: "30", "config/name": '{"name": "Ada"}', b"bin\xff\n": ""})
        yield made


def local(cluster, *arguments):
    ran = run("raftkv", "local", *arguments, RAFTKV_DATA_DIR=str(cluster.data_dir))
    return ran.code, ran.out.decode() + ran.err


def test_ls_in_a_pipe_and_in_the_sdk(cluster):
    assert cluster.kv("ls").out == b"bin\\xff\\x0a\nconfig/\nuser:\n"
    assert json.loads(cluster.kv("ls", "config/s", "-o", "json").out) == {"name": "config/services/", "is_prefix": True}
    assert cluster.kv("ls", "--delimiter", "").code == 2
    assert cluster.kv("get", "config/name").out == b'{"name": "Ada"}\n'
    with raftkv.connect(cluster.controllers, timeout_s=HANG_S) as kv:
        assert list(kv.ls("config/")) == [b"config/name", b"config/services/"]
        assert next(kv.ls("user:")) == b"user:0"
        assert list(kv.ls("config/", delimiter="-")) == [b"config/name", b"config/services/payments/eu-"]


@each_size
def test_ls_completion_and_values_on_a_terminal(cluster, tmp_path, size):
    shell = Terminal("raftkv-kv", controllers=cluster.controllers, state_home=tmp_path, size=size)

    def ask(line):
        return [each for each in shell.ask(line) if not re.match(r"group \d+: |the controllers: ", each)]

    assert ask("ls") == ["bin\\xff\\n", "config/", "user:"]
    assert (shell.colours("user:"), shell.colours("bin")) == ({"blue"}, {"default"})
    assert ask("scan config/") == [f'{"config/name":<40}  {{"name": "Ada"}}', f"{LONG_KEY}  30"]
    assert ask("get config/name") == ["{", '  "name": "Ada"', "}"]
    assert shell.colours('"Ada"') == {"green"}
    shell.type("ttl c")
    shell.send("\t")
    shell.wait_until(lambda lines: f"{shell.prompt} ttl config/" in lines)
    shell.send("\t")
    shell.wait_until(lambda lines: lines[-1].split() == ["config/services/", "keys"])
    shell.send("\x03")
    shell.wait_for_prompt()
    shell.type("ttl user:299")
    shell.send("\t")
    shell.wait_until(lambda lines: any(line.split() == ["user:2991", "key"] for line in lines))
    shell.send("\x03\x04")
    assert shell.wait_for_end() == 0


def test_the_prompt_shows_the_context_and_one_shot_get_indents_json(cluster, tmp_path):
    (tmp_path / "config.toml").write_text(f'[contexts.staging]\ncontrollers = "{cluster.controllers}"')
    settings = {"RAFTKV_CONFIG": str(tmp_path / "config.toml"), "XDG_STATE_HOME": str(tmp_path)}
    shell = Screen("raftkv-kv", "--context", "staging", **settings)
    shell.wait_for(lambda lines: lines[-1:] == ["raftkv-kv staging>"])
    shell.child.send("\x04")
    assert shell.wait_for_end() == 0
    one_shot = Screen("raftkv-kv", "get", "config/name", RAFTKV_CONTEXT="staging", **settings)
    assert (one_shot.wait_for_end(), one_shot.lines) == (0, ["{", '  "name": "Ada"', "}"])


def test_leave_says_what_moved_and_join_is_completed(cluster, tmp_path):
    shell = Terminal("raftkv-ctl", controllers=cluster.controllers, state_home=tmp_path, RAFTKV_TIMEOUT="600")
    shell.ask("query")
    assert "moved shards 5-9 from group 2 to group 1" in shell.ask("leave 2")
    shell.ask("query")
    shell.type("join ")
    shell.send("\t\r")
    shell.wait_until(lambda lines: "moved shards 5-9 from group 1 to group 2" in lines)
    shell.wait_for_prompt()
    assert "reassigned shard 0 from group 1 to group 2" in shell.ask("move 0 2 --no-wait")
    shell.send("\x04")
    assert shell.wait_for_end() == 0
    assert cluster.ctl("move", "0", "1", "--timeout", "600").out == b"OK\n"


@pytest.mark.release
@each_size
def test_top_in_the_shell_shows_a_killed_leader_and_its_return(cluster, tmp_path, size):
    columns, rows = size
    settings = {"RAFTKV_CONTROLLERS": cluster.controllers, "XDG_STATE_HOME": str(tmp_path)}
    top = Screen("raftkv-ctl", columns=columns, lines=rows, **settings)
    top.wait_for(lambda lines: lines and lines[-1].endswith(">"))
    top.child.send("top\r")
    top.wait_for(lambda lines: lines and lines[0].startswith("raftkv top"))
    code, said = local(cluster, "kill", "1/leader")
    _, replica_name, _, address = said.split()
    assert (code, local(cluster, "kill", replica_name)) == (0, (0, f"{replica_name} is not running\n"))
    top.wait_for(
        lambda lines: (
            f"UNHEALTHY: group 1: the replica at {address} is down" in lines
            and any(line.startswith("transactions: 0 open") for line in lines)
            and any(line.startswith("events (partial: the replica of group 1") for line in lines)
            and re.match(r"\d\d:\d\d:\d\d  ", lines[-2])
        )
    )
    top.child.send("e")
    top.wait_for(lambda lines: "PARTIAL" in lines[1] and any(f"{replica_name} is down" in line for line in lines))
    assert local(cluster, "start", "1/leader") == (0, f"started {replica_name} at {address}\n")
    top.wait_for(
        lambda lines: "PARTIAL" not in lines[1] and any(f"{replica_name} has restarted" in line for line in lines)
    )
    top.child.send("q")
    top.wait_for(lambda lines: "\x1b[?2004h" in top.written.rpartition("\x1b[?1049l")[2] and "1049l" in top.written)
    top.child.send("top | grep -c ^locks:\r")
    top.wait_for(lambda lines: "1" in lines)
    top.child.send("\x04")
    assert top.wait_for_end() == 0
    cluster.wait_healthy()


def test_pause_resume_and_follow(cluster):
    following = Screen("raftkv-ctl", "events", "--follow", columns=200, RAFTKV_CONTROLLERS=cluster.controllers)
    following.wait_for(lambda lines: lines)
    code, said = local(cluster, "pause", "2/0", "2/1", "2/1")
    assert (code, re.sub(" at .*", "", said)) == (0, "paused 2/0\npaused 2/1\n")
    following.wait_for(lambda lines: any(line.startswith("PARTIAL: the replica of group 2") for line in lines))
    assert "is ambiguous" in local(cluster, "resume", "2/leader")[1]
    assert local(cluster, "start", "2/0") == (1, "raftkv: 2/0 is paused; `raftkv local resume 2/0` continues it\n")
    assert local(cluster, "resume", "2/0")[1].startswith("resumed 2/0 at ")
    assert "resuming replica 1 of group 2" in cluster.up().err
    assert local(cluster, "resume", "2/1") == (0, "2/1 is not paused\n")
    following.signal(signal.SIGINT)
    assert following.wait_for_end() == 130
    wait_until(lambda: cluster.ctl("events").code == 0)


@pytest.mark.parametrize("name", ["9/0", "1/7", "1", "leader", "coordinator-2/leader", "1/\x1b"])
def test_an_unknown_replica_stops_the_whole_command(cluster, name):
    code, said = local(cluster, "kill", "1/0", name)
    assert code == 2 and "there is no replica" in said and said.strip().isprintable()
    assert all(process["pid"] for process in cluster.processes())
