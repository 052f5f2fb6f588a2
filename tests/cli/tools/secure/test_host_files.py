"""The addresses in the host files of `raftkv secure`, and the administrator's context."""

import os
import shutil
from pathlib import Path

import pytest
from click import UsageError

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.tools.secure.host_files import HostFile
from raftkv.client.settings import read_file
from tests.cli.tools.secure.commands import contents, run

SETTINGS = Path("config/raftkv/config.toml")
OWN = '# my default cluster\ncontrollers = ["old:7000"]  # keep\n\n[contexts.other]\ncontrollers = "x:1"\n[daemon]'


def addresses(path: str) -> tuple[str, str]:
    file = HostFile.decode(Path(path).read_bytes())
    return file.address, ",".join(file.join)


def context(name: str) -> tuple[str, str]:
    """Return its controllers, and the folder of its credentials."""
    table = read_file(os.environ).contexts[name]
    folder = Path(table["cluster_key"]).parent
    assert table["tls_ca"] == str(folder / "ca.pem")
    return ",".join(table["controllers"]), os.path.relpath(folder)


def write_settings(text: str) -> None:
    SETTINGS.parent.mkdir(parents=True, exist_ok=True)
    SETTINGS.write_text(text)


def test_later_host_gets_the_first_three_nodes_and_their_port() -> None:
    run("pki", "--hosts", "c+10.0.0.3,2001:db8::1,b,*.pods.example", "--port", "8000")
    assert "ssh root@a /opt/raftkv/bin/raftkv setup - < pki/a.setup\n     For" in run("pki", "--hosts", "a")
    run("new", "--rotate", "pki")
    for folder in ("pki", "new/step-1", "new/step-2", "new"):
        assert addresses(f"{folder}/a.setup") == ("a:8000", "c:8000,[2001:db8::1]:8000,b:8000")
        assert len(list(Path(folder).glob("*.setup"))) == 4


def test_removed_host_leaves_the_join_list_and_the_context() -> None:
    run("pki", "--hosts", "a,b,c,d")
    run("new", "--rotate", "pki")
    assert "join list: a:7000,c:7000,d:7000" in run("new", "--remove", "B")
    assert not [*Path("new").rglob("b"), *Path("new").rglob("b.setup")]
    assert addresses("new/a.setup")[1] == context("pki")[0] == "a:7000,c:7000,d:7000"


def test_hosts_stay_when_their_folders_are_moved_away() -> None:
    run("pki", "--hosts", "a,b")
    Path("pki/hosts").rename("aside")
    run("pki", "--hosts", "c")
    assert addresses("pki/c.setup")[1] == context("pki")[0] == "a:7000,b:7000,c:7000"
    assert sorted(path.stem for path in Path("pki").glob("*.setup")) == ["a", "b", "c"]
    assert "join list: b:7000,c:7000" in run("pki", "--remove", "a")


@pytest.mark.parametrize("option", ["--renew", "--rotate"])
def test_host_without_a_folder_is_not_left_out_of_new_credentials(option: str) -> None:
    run("pki", "--hosts", "a,b")
    shutil.rmtree("pki/hosts/b")
    with pytest.raises(LocalFailure, match=r"pki/hosts/b is missing.*`raftkv secure pki --remove b`"):
        run("new", option, "pki")
    assert not Path("new").exists()
    run("pki", "--remove", "b")
    run("new", option, "pki")
    assert addresses("new/a.setup") == ("a:7000", "a:7000")


@pytest.mark.parametrize("line", ["pki --remove a,typo", "pki --remove a --hosts c", "new --remove a --renew pki"])
def test_wrong_removal_changes_nothing(line: str) -> None:
    run("pki", "--hosts", "a,b")
    before = contents(".")
    with pytest.raises((LocalFailure, UsageError), match=r"has no host typo|separate command"):
        run(*line.split())
    assert contents(".") == before


def test_incomplete_folder_changes_nothing() -> None:
    run("pki", "--hosts", "a,b")
    Path("pki/mine.setup").touch()
    Path("pki/hosts/a/tls.key").unlink()
    before = contents(".")
    run("pki")
    Path("pki/hosts/b/tls.pem").rename("aside")
    with pytest.raises(LocalFailure, match="restore or remove the folder"):
        run("pki")
    Path("aside").rename("pki/hosts/b/tls.pem")
    assert contents(".") == before


def test_context_for_a_directory_of_an_earlier_release_keeps_its_controllers() -> None:
    run("pki", "--hosts", "a")
    Path("pki/nodes").unlink()
    write_settings(SETTINGS.read_text().replace("a:7000", "a:8000"))
    run("pki", "--clients", "billing")
    assert context("pki") == ("a:8000", "pki")
    shutil.rmtree("pki")
    run("pki", "--hosts", "b")
    assert context("pki") == ("b:7000", "pki")


def test_directory_of_an_earlier_release_gets_host_files() -> None:
    run("pki", "--hosts", "d,c,b")
    for path in (Path("pki/nodes"), Path("pki/hosts/d/tls.key"), *Path("pki").glob("*.setup")):
        path.unlink()
    run("pki", "--hosts", "a")
    assert addresses("pki/a.setup") == ("a:7000", "b:7000,c:7000,d:7000")
    assert sorted(path.stem for path in Path("pki").glob("*.setup")) == ["a", "b", "c"]


@pytest.mark.parametrize("name", ["prod", 'eu.1 "é"'])
def test_context_is_appended_to_a_linked_settings_file(name: str) -> None:
    write_settings(OWN)
    SETTINGS.rename("dotfile").chmod(0o640)
    SETTINGS.symlink_to(Path("dotfile").absolute())
    assert "export RAFTKV_CONTEXT=" in run("pki", "--hosts", "a,b", "--context", name)
    assert context(name) == ("a:7000,b:7000", "pki")
    assert Path("dotfile").read_text().startswith(f"{OWN}\n\n[contexts.")
    assert (SETTINGS.is_symlink(), SETTINGS.stat().st_mode & 0o777) == (True, 0o640)


def test_context_follows_renewal_and_rotation_and_keeps_edits() -> None:
    run("pki", "--hosts", "a", "--context", "prod")
    edited = SETTINGS.read_text().replace("a:7000", "balancer:1").replace('.pem"', '.pem"  # ours') + "timeout = 5\n"
    write_settings(edited)
    run("pki2", "--renew", "pki")
    assert SETTINGS.read_text() == edited.replace("/pki/", "/pki2/")
    run("pki3", "--rotate", "pki2")
    assert context("prod") == ("balancer:1", "pki3/step-1")
    shutil.rmtree("pki3/step-1")
    run("pki3")
    assert SETTINGS.read_text() == edited.replace("/pki/", "/pki3/")


def test_context_of_another_cluster_is_never_replaced() -> None:
    write_settings(OWN)
    with pytest.raises(LocalFailure, match="is another cluster's"):
        run("pki", "--hosts", "a", "--context", "other")
    assert not Path("pki").exists()
    printed = run("other", "--hosts", "a")
    assert "another cluster has that name" in printed
    assert "admin.env; export RAFTKV_CONTROLLERS=a:7000" in printed
    assert SETTINGS.read_text() == OWN


def test_settings_file_that_cannot_be_extended_is_left_alone() -> None:
    write_settings(text := 'contexts = {other = {controllers = "x:1"}}\n')
    assert "can't be edited safely" in run("pki", "--hosts", "a")
    assert SETTINGS.read_text() == text


@pytest.mark.parametrize(("variable", "value"), [("RAFTKV_CONFIG", ""), ("XDG_CONFIG_HOME", "/dev/null/config")])
def test_credentials_are_created_without_a_settings_file(variable: str, value: str, monkeypatch) -> None:
    monkeypatch.setenv(variable, value)
    assert "is not saved" in run("pki", "--hosts", "a")
    assert addresses("pki/a.setup") == ("a:7000", "a:7000")
