"""The commands for trees of keys in the shell, on a terminal of 80×24."""

import pytest

import raftkv
from tests.cli.golden import agrees
from tests.cli.terminal import Terminal
from tests.waiting import HANG_S

pytestmark = pytest.mark.long

CONFIG = "".join(f"line {number}\n" for number in range(30))


@pytest.fixture
def shell(shared_cluster, tmp_path, monkeypatch):
    with raftkv.connect(shared_cluster.addresses, timeout_s=HANG_S) as kv:
        kv.put_many({"prod/db/host": "db1", "prod/db/port": "5432", "prod/app.conf": CONFIG, "prod/\x1b[2J": "\x07"})
    monkeypatch.chdir(tmp_path)
    options = {"controllers": shared_cluster.addresses, "state_home": tmp_path, "size": (80, 24)}
    shell = Terminal("raftkv-kv", "--timeout", str(HANG_S), **options, VISUAL="sed -i s/^line.20/changed/")
    yield shell
    shell.send("\x04")
    assert shell.wait_for_end() == 0


def test_copy_edit_and_compare(shell):
    for line in ("cp -r prod/ new/", "mv new/db/port new/db/pg", "edit new/app.conf", "tree new/"):
        shell.ask(line)
    agrees("trees-copy.screen", shell.screenshot())
    shell.send("\x0c")
    shell.ask("diff prod/ new/")
    agrees("trees-diff.screen", shell.screenshot())
    assert (shell.colours("line 20"), shell.colours("line 21")) == ({"red"}, {"default"})
    assert shell.colours("+ changed") == {"green"}


def test_pruning_names_the_keys_and_asks(shell, tmp_path):
    (tmp_path / "conf/db").mkdir(parents=True)
    (tmp_path / "conf/db/host").write_text("db2")
    for answer, keys in (("n", "4"), ("y", "1")):
        shell.send("\x0cimport co\t --prefix prod/ --atomic --prune\r")
        shell.wait_until(lambda lines: "".join(lines).endswith("(y/N)"))
        shell.send(f"{answer}\r")
        shell.wait_for_prompt()
        assert shell.ask("count prod/") == [keys]
    agrees("trees-prune.screen", shell.screenshot())
