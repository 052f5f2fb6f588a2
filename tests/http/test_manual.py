"""The commands of docs/using/http.md, and its examples in JavaScript."""

import os
import shutil
import subprocess

import pytest

from tests.cli.clusters import BIN, clean_environment
from tests.http.gateway import Gateway
from tests.manual import ROOT, agrees, blocks, script_with, steps
from tests.ports import free_port
from tests.waiting import HANG_S

PAGE = "docs/using/http.md"
LOCK = script_with("fence", PAGE, "Locks")


def needs(*programs):
    is_missing = not all(map(shutil.which, programs)) and not os.environ.get("CI")
    return pytest.mark.skipif(is_missing, reason=f"needs {' and '.join(programs)}")


@pytest.fixture
def bash(gateway, shared_cluster, tmp_path):
    def start(script):
        variables = {"RAFTKV_CONTROLLERS": shared_cluster.addresses, "RAFTKV_TIMEOUT": str(HANG_S), "NO_PROXY": "*"}
        environment = clean_environment(PATH=f"{BIN}:{os.environ['PATH']}", url=f"{gateway.url}/v1", **variables)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen(["bash", "-c", script], cwd=tmp_path, env=environment, text=True, **pipes)

    return start


@needs("curl", "jq")
def test_commands_print_what_the_page_shows(bash, kv, tmp_path):
    kv.delete_prefix(all=True)
    (tmp_path / "order.json").write_text(blocks(PAGE, "json")[0].text)
    chosen = [step for block in blocks(PAGE, "console") for step in steps(block)]
    printed, _ = bash("".join(f"{command}\necho -n @@\n" for command, _ in chosen)).communicate(timeout=HANG_S)
    assert len(chosen) >= 15
    for (command, shown), text in zip(chosen, printed.split("@@")[:-1], strict=True):
        assert agrees(shown, text), f"$ {command}\n{text}instead of\n{shown}"


@needs("curl", "jq", "openssl")
def test_lock_recipe_and_raftkv_kv_lock_exclude_each_other(bash, kv):
    native = "raftkv-kv lock locks/ledger --ttl 1h {} -- sh -c 'echo $RAFTKV_FENCE; read _'"
    recipe = LOCK.replace("ttl=30s", "ttl=1h").replace("fence=$version\n", "fence=$version; echo $fence; read _\n")
    with bash(native.format("")) as first:
        fences = [int(first.stdout.readline())]
        with bash(recipe) as second:
            assert "412" in second.stderr.readline()
            first.communicate("\n")
            fences.append(int(second.stdout.readline()))
            assert "is held by another client" in bash(native.format("--wait 0")).communicate()[1]
            with bash(native.format("")) as third:
                second.communicate("\n")
                fences.append(int(third.communicate("\n")[0]))
    assert [each.returncode for each in (first, second, third)] == [0, 0, 0]
    assert fences[0] < fences[1] < fences[2] and kv.get("ledger/writer").text == str(fences[1])


@needs("curl", "jq", "openssl")
def test_former_holder_can_neither_write_nor_release(bash, kv):
    kv.delete("ledger/writer")
    taken = "raftkv-kv put locks/ledger successor; curl -fsS $url/txn"
    _, errors = bash(LOCK.replace("curl -fsS $url/txn", taken)).communicate(timeout=HANG_S)
    assert errors.count("412") == 2
    assert kv.get("ledger/writer") is None and kv.delete("locks/ledger")


@needs("node")
def test_transfer_applies_once(gateway, kv):
    def transfer(*arguments):
        command = [
            "node",
            ROOT / "examples/http_transfer.js",
            *arguments,
            f"http://127.0.0.1:{free_port()}",
            gateway.url,
        ]
        return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)

    kv.put("alice", "100")
    runs = [transfer(name, "10") for name in ("a", "a", "a", "b")]
    assert [(each.communicate(timeout=HANG_S)[0], each.returncode) for each in runs] == [("transferred\n", 0)] * 4
    assert transfer("c", "81").communicate(timeout=HANG_S)[0] == "alice has too little\n"
    assert [found.text for found in kv.get_many(["alice", "bob"]).values()] == ["80", "20"]


@needs("node")
def test_watcher_resumes_at_another_gateway(gateway, shared_cluster, kv, tmp_path):
    kv.put("js/é", "1")
    with Gateway(tmp_path, "--controllers", shared_cluster.addresses) as first:
        command = ["node", ROOT / "examples/http_watch.js", "js/", first.url, gateway.url]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, encoding="utf-8") as watcher:
            try:
                assert [watcher.stdout.readline() for _ in range(2)] == ['put {"key":"js/é","value":"1"}\n', "synced\n"]
                first.kill()
                kv.put("js/é", "2\n\n")
                kv.delete("js/é")
                assert [watcher.stdout.readline() for _ in range(2)] == [
                    'put {"key":"js/é","value":"2\\n\\n"}\n',
                    'delete {"key":"js/é"}\n',
                ]
            finally:
                watcher.kill()
