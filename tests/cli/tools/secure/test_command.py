"""`raftkv secure`: its files, what they allow, and what it leaves alone."""

from __future__ import annotations

import errno
import itertools
import os
import shutil
import ssl
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import click
import pytest
from cryptography import x509

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.tools.secure import authority, staging
from raftkv.protocol.credentials import ClusterKey
from tests.cli.tools.secure.commands import contents, run
from tests.cli.tools.secure.handshakes import handshake, settings_in
from tests.protocol.certificates import needs_openssl, openssl

LONG = f"{'a' * 63}.{'b' * 63}.example"


def keys(folder: Path) -> set[bytes]:
    return set(ClusterKey.load(folder / "cluster.key").keys)


def test_a_host_gets_all_it_needs_and_not_the_ca_key() -> None:
    before = os.umask(0)
    try:
        printed = run("pki", "--hosts", "a", "--clients", "app")
    finally:
        os.umask(before)
    files = contents("pki")
    assert set(files) == {
        *("ca.pem", "ca.key", "cluster.key", "admin.env", "a.setup", "nodes"),
        *(f"hosts/a/{name}" for name in ("ca.pem", "tls.pem", "tls.key", "cluster.key", "daemon.env")),
        *(f"clients/app/{name}" for name in ("ca.pem", "tls.pem", "tls.key")),
    }
    for path in (Path("pki"), *Path("pki").rglob("*")):
        is_secret = path.suffix in (".key", ".setup")
        assert path.stat().st_mode & 0o777 == (0o700 if path.is_dir() else 0o600 if is_secret else 0o644)
    assert [name for name, content in files.items() if files["ca.key"].split(b"\n")[2] in content] == ["ca.key"]
    settings = settings_in(files["hosts/a/daemon.env"].decode())
    assert settings["RAFTKV_AUTH"] == "on"
    assert all(f"hosts/a/{Path(value).name}" in files for value in settings.values() if value.startswith("/"))
    assert "Next steps" in printed
    assert "rkv_" not in printed


def test_the_admin_settings_survive_any_directory_name() -> None:
    run("it's $HOME {x}", "--hosts", "a")
    script = '. "./$1/admin.env"; cd /; cat "$RAFTKV_CLUSTER_KEY" "$RAFTKV_TLS_CA"'
    files = contents("it's $HOME {x}")
    assert (
        subprocess.check_output(["sh", "-c", script, "sh", "it's $HOME {x}"]) == files["cluster.key"] + files["ca.pem"]
    )


@pytest.mark.long
def test_a_host_certificate_is_valid_for_its_names_and_is_no_user() -> None:
    run("pki", "--hosts", f"admin+10.0.0.1+2001:db8::1+*.group.svc+{LONG}", "--hosts", "b")
    server, client = Path("pki/hosts/admin"), Path("pki/hosts/b")
    for host in ("admin", "10.0.0.1", "2001:db8::1", "pod-0.group.svc", LONG, "127.0.0.1", "::1", "localhost"):
        assert "commonName" not in str(handshake(client, server, host)["subject"])
    for host in ("b", "10.0.0.2", "group.svc", "a.b.group.svc"):
        with pytest.raises(ssl.SSLCertVerificationError):
            handshake(client, server, host)


@pytest.mark.parametrize("user", ["app", "Ann Lee", "é" * 32])
def test_a_client_certificate_names_its_user(user: str) -> None:
    run("pki", "--hosts", "a")
    assert "--certificate" in run("pki", "--clients", user)
    assert (("commonName", user),) in handshake(Path("pki/clients", user), Path("pki/hosts/a"), "a")["subject"]
    assert "exists, unchanged" in run("pki", "--clients", user)


@needs_openssl
def test_openssl_verifies_strictly_and_a_client_is_no_server() -> None:
    run("pki", "--hosts", "a", "--clients", "app")
    verify = ("verify", "-x509_strict", "-CAfile", "pki/ca.pem", "-purpose")
    openssl(*verify, "sslclient", "pki/hosts/a/tls.pem", "pki/clients/app/tls.pem")
    openssl(*verify, "sslserver", "pki/hosts/a/tls.pem")
    with pytest.raises(subprocess.CalledProcessError):
        openssl(*verify, "sslserver", "pki/clients/app/tls.pem")


def test_certificates_are_backdated_and_end_with_their_ca() -> None:
    start = datetime.now(UTC)
    run("pki", "--hosts", "a", "--days", "10")
    run("pki", "--hosts", "b", "--days", "9999")
    ca, a, b = (
        x509.load_pem_x509_certificate(contents("pki")[name])
        for name in ("ca.pem", "hosts/a/tls.pem", "hosts/b/tls.pem")
    )
    assert max(each.not_valid_before_utc for each in (ca, a, b)) < datetime.now(UTC) - timedelta(minutes=30)
    assert round((a.not_valid_after_utc - start) / timedelta(days=1)) == 10
    assert b.not_valid_after_utc == ca.not_valid_after_utc


def test_a_second_run_adds_only_what_is_missing() -> None:
    run("pki", "--hosts", "a")
    before = contents("pki")
    assert run("pki", "--hosts", "A") == "pki/hosts/a: exists, unchanged\n"
    with pytest.raises(LocalFailure, match="pki/hosts/a is not valid for alias"):
        run("pki", "--hosts", "b,a+alias")
    assert contents("pki") == before
    assert "pki/hosts/b: created" in run("pki", "--hosts", "a,b")
    assert {name for name, content in before.items() if contents("pki")[name] != content} == {"a.setup", "nodes"}
    handshake(Path("pki/hosts/a"), Path("pki/hosts/b"), "b")
    assert keys(Path("pki/hosts/a")) == keys(Path("pki/hosts/b"))


def test_renewal_keeps_the_ca_the_key_and_all_names() -> None:
    run("old", "--hosts", "a+::2", "--clients", "app")
    before = contents("old")
    run("new", "--renew", "old")
    after = contents("new")
    assert (contents("old"), set(after)) == (before, set(before))
    changed = {Path(name).name for name in after if after[name] != before[name]}
    assert changed == {"tls.pem", "tls.key", "admin.env", "a.setup"}
    assert "app" in str(handshake(Path("new/clients/app"), Path("old/hosts/a"), "a")["subject"])
    handshake(Path("old/clients/app"), Path("new/hosts/a"), "::2")


def test_rotation_keeps_the_names_of_a_host_certificate_with_a_common_name() -> None:
    run("old", "--hosts", "a")
    names = x509.SubjectAlternativeName([x509.DNSName("a"), x509.DNSName("*.pods.example")])
    foreign = authority.Authority.create(1)._issue(x509.Name.from_rfc4514_string("CN=a"), 1, names)
    Path("old/hosts/a/tls.pem").write_bytes(foreign.certificate)
    run("new", "--rotate", "old")
    handshake(Path("new/hosts/a"), Path("new/hosts/a"), "one.pods.example")


@pytest.mark.long
@pytest.mark.parametrize("option", ["--renew", "--rotate"])
def test_reissuing_a_listed_host_keeps_its_other_names(option: str) -> None:
    run("old", "--hosts", "a+192.0.2.1,b+b2")
    run("new", option, "old", "--hosts", "a,b+b3,c")
    for host, name in [("a", "a"), ("a", "192.0.2.1"), ("b", "b2"), ("b", "b3"), ("c", "c")]:
        handshake(Path("new/hosts/c"), Path("new/hosts", host), name)


@pytest.mark.long
def test_each_round_of_a_rotation_works_with_the_next_and_the_last_excludes_the_first() -> None:
    run("old", "--hosts", "a", "--clients", "app")
    Path("old/ca.key").unlink()  # a lost key is one reason to rotate
    run("new", "--rotate", "old")
    rounds = [Path(name) for name in ("old", "new/step-1", "new/step-2", "new")]
    for pair in itertools.pairwise(rounds):
        for one, other in itertools.product(pair, pair):
            handshake(one / "hosts/a", other / "hosts/a", "a")
            handshake(one / "clients/app", other / "hosts/a", "a")
            assert keys(one / "hosts/a") & keys(other / "hosts/a") & keys(one)
    assert not keys(rounds[0]) & keys(rounds[-1] / "hosts/a")
    with pytest.raises(ssl.SSLError):
        handshake(rounds[1] / "clients/app", rounds[-1] / "hosts/a", "a")
    assert [name for name in contents("new") if name.endswith("ca.key")] == ["ca.key"]
    run("new", "--hosts", "b")
    handshake(Path("new/hosts/b"), Path("new/hosts/a"), "a")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("new", "a new directory needs --hosts"),
        ("new --clients app", "a new directory needs --hosts"),
        ("new --hosts a,b:1", "has a port"),
        ("pki --context=", "needs a printable name"),
        ("pki --hosts b --port 65500", "not in the range"),
        (". --hosts a", "has no ca.pem, and is not empty"),
        ("pki --renew pki", "is not empty, and nothing is overwritten"),
        ("new --renew missing", "missing has no ca.pem"),
        ("new --renew pki --rotate pki", "not both"),
        ("pki/ca.pem --hosts a", "is a file"),
        ("pki/ca.pem/x --hosts a", "can't write to pki/ca.pem/x"),
    ],
)
def test_a_refusal_changes_nothing(arguments: str, message: str) -> None:
    run("pki", "--hosts", "a")
    before = contents(".")
    with pytest.raises((click.UsageError, LocalFailure), match=message):
        run(*arguments.split())
    assert contents(".") == before
    assert not Path("new").exists()


def test_a_ca_that_cannot_sign_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    run("pki", "--hosts", "a")
    run("other", "--hosts", "a")
    with monkeypatch.context() as patch, pytest.raises(LocalFailure, match=r"it expired on .*--rotate pki"):
        patch.setattr(authority, "_in_days", lambda days: datetime.now(UTC) + timedelta(days=days + 4000))
        run("pki", "--hosts", "b")
    for content, message in ((contents("other")["ca.key"], "its key is not"), (b"", "damaged")):
        Path("pki/ca.key").write_bytes(content)
        with pytest.raises(LocalFailure, match=message):
            run("pki", "--hosts", "b")
    Path("pki/ca.key").unlink()
    with pytest.raises(LocalFailure, match=r"ca\.key is missing"):
        run("pki", "--hosts", "b")
    assert "unchanged" in run("pki", "--hosts", "a")


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left on device"), KeyboardInterrupt()])
def test_a_failed_run_leaves_nothing(monkeypatch: pytest.MonkeyPatch, error: BaseException) -> None:
    run("pki", "--hosts", "a")
    before, write = sorted(Path().rglob("*")), staging.write_new

    def fail_late(path: Path, content: bytes) -> None:
        write(path, content)
        if path.parts[-2:] == ("c", "tls.key"):
            raise error

    monkeypatch.setattr(staging, "write_new", fail_late)
    for directory in ("pki", "new"):
        with pytest.raises((LocalFailure, click.Abort)):
            run(directory, "--hosts", "b,c")
    assert sorted(Path().rglob("*")) == before


@pytest.mark.long
def test_the_next_run_recovers_from_a_crash_at_any_rename(monkeypatch: pytest.MonkeyPatch) -> None:
    rename, crashes = Path.rename, []

    def copy_first(path: Path, target: Path) -> Path:
        crashes.append(str(shutil.copytree("pki", f"crash-{len(crashes)}")))
        return rename(path, target)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", copy_first)
        run("pki", "--hosts", "a,b")
    assert len(crashes) == 6
    for crash in crashes:
        assert not Path(crash, "ca.pem").exists()
        run(crash, "--hosts", "a,b")
        assert set(contents(crash)) == set(contents("pki"))
        handshake(Path(crash, "hosts/a"), Path(crash, "hosts/b"), "b")


def test_two_runs_exclude_each_other() -> None:
    with staging.opened(Path("pki")), pytest.raises(LocalFailure, match="another `raftkv secure` is running"):
        run("pki", "--hosts", "a")


@pytest.mark.long
def test_cryptography_is_imported_only_to_create_certificates() -> None:
    code = (
        "import sys, raftkv.cli.tools.local.command, raftkv.cli.tools.secure.command; print('cryptography' in "
        "sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", code]) == b"False\n"
