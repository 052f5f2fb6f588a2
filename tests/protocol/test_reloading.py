"""TLS files and the cluster key are reloaded while a process runs. The reloaders' clock is the test's."""

from __future__ import annotations

import asyncio
import logging
import os
import pickle
import ssl
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftkv.protocol.credentials import ClusterKey, new_secret
from raftkv.protocol.errors import ConnectionLost, TlsRefused
from raftkv.protocol.limits import CLUSTER_KEYS_MAX
from raftkv.protocol.messages import Hello
from raftkv.protocol.security import reloading
from raftkv.protocol.security.reloading import REMOVAL_S, RETRY_S, SETTLE_S, Reloader
from raftkv.protocol.tls import Tls, client_context
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.transport.connection import Connection, Server
from tests.protocol.certificates import Authority, Files, needs_openssl
from tests.protocol.loops import both_loops, run, until
from tests.protocol.reloading import Clock, Pki, install, replace
from tests.protocol.tls_rig import Listening, piped
from tests.virtual import NEVER_S

pytestmark = needs_openssl


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


@pytest.fixture(scope="module")
def pki(tmp_path_factory: pytest.TempPathFactory) -> Pki:
    return Pki(tmp_path_factory.mktemp("pki"))


def warnings_of(reloader: Reloader[Any]) -> list[str]:
    found: list[str] = []
    reloader.log = lambda level, text: found.append(text) if level == logging.WARNING else None
    return found


def trusted(tls: Tls) -> int:
    assert tls.reloader.current.server.get_ca_certs() == tls.reloader.current.client.get_ca_certs()
    return len(tls.reloader.current.client.get_ca_certs())


# ---- TLS files


def test_expiry_follows_a_renewal_whose_files_arrive_one_by_one(clock: Clock, pki: Pki, tmp_path: Path) -> None:
    tls = Tls.load(*install(tmp_path, pki.old, pki.old_ca))
    warnings = warnings_of(tls.reloader)
    replace(tmp_path / "tls.key", Path(pki.renewed.key).read_bytes())
    clock.wait(SETTLE_S / 2, tls.reloader)
    assert "expires on" in tls.expiry.warning(time.time())
    install(tmp_path, pki.renewed, pki.old_ca)
    clock.wait(0, tls.reloader)
    assert (tls.expiry.warning(time.time()), tls.reloader.removals, warnings) == (None, 0, [])


def test_certificate_of_another_host_is_refused(clock: Clock, tmp_path: Path) -> None:
    authority = Authority(tmp_path / "authority")
    tls = Tls.load(*install(tmp_path, authority.issue("own"), authority.cert.read_bytes()))
    tls.reloader.current.host, warnings = "127.0.0.1", warnings_of(tls.reloader)
    install(tmp_path, authority.issue("renewed"), authority.cert.read_bytes())
    clock.wait(2 * SETTLE_S, tls.reloader)
    renewed = tls.reloader.current
    assert renewed.server is not tls.server
    install(tmp_path, authority.issue("other", "DNS:otherhost"), authority.cert.read_bytes())
    clock.wait(2 * SETTLE_S, tls.reloader)
    assert tls.reloader.current is renewed and len(warnings) == 1 and "not valid for '127.0.0.1'" in warnings[0]


def test_warning_says_that_a_removal_waits_for_usable_files(clock: Clock, pki: Pki, tmp_path: Path) -> None:
    files = install(tmp_path, pki.new, pki.both)
    tls = Tls.load(*files)
    warnings = warnings_of(tls.reloader)
    replace(files.ca, pki.new_ca)
    clock.wait(2 * SETTLE_S, tls.reloader)
    Path(files.key).unlink()
    clock.wait(2 * REMOVAL_S, tls.reloader)
    assert trusted(tls) == 2 and "including a CA that was removed" in warnings[-1]
    install(tmp_path, pki.new, pki.new_ca)
    clock.wait(2 * SETTLE_S, tls.reloader)
    assert trusted(tls) == 1


def test_only_a_real_modification_stops_reloading(pki: Pki, tmp_path: Path) -> None:
    context = client_context(*install(tmp_path, pki.old, pki.old_ca))
    context.check_hostname = True
    assert reloading.reloaders_of(context)
    context.set_alpn_protocols(["raftkv"])
    assert not reloading.reloaders_of(context)


def test_symbolic_link_swap_is_followed_after_a_change_of_directory(
    clock: Clock, pki: Pki, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The layout is that of a Kubernetes Secret."""
    names = [Path(path).name for path in install(tmp_path / "..1", pki.old, pki.old_ca)]
    install(tmp_path / "..2", pki.renewed, pki.both)
    (tmp_path / "..data").symlink_to("..1")
    for name in names:
        (tmp_path / name).symlink_to(f"..data/{name}")
    monkeypatch.chdir(tmp_path)
    tls = Tls.load(*names)
    monkeypatch.chdir("/")
    clock.wait(SETTLE_S, tls.reloader)
    (tmp_path / "..next").symlink_to("..2")
    (tmp_path / "..next").replace(tmp_path / "..data")
    clock.wait(SETTLE_S, tls.reloader)
    assert (trusted(tls), tls.expiry.warning(time.time())) == (2, None)


@pytest.mark.parametrize("name", Files._fields)
def test_file_that_is_cut_anywhere_changes_nothing_but_a_warning(
    clock: Clock, pki: Pki, tmp_path: Path, name: str
) -> None:
    """The bundle is valid PEM when it ends after the old CA, but then it doesn't cover the new certificate."""
    files = install(tmp_path, pki.new, pki.both)
    tls, path = Tls.load(*files), Path(getattr(files, name))
    first, whole, warnings = tls.reloader.current, path.read_bytes(), warnings_of(tls.reloader)
    for size in {*range(0, len(whole) - 2, 97), len(whole) - 2, *(len(pki.old_ca) + n for n in (-2, -1, 0, 9, 28))}:
        if size < len(whole) - 1:
            replace(path, whole[:size])
            clock.wait(2 * REMOVAL_S, tls.reloader)
            assert tls.reloader.current is first and str(path) in warnings[-1], size
    replace(path, whole)
    clock.wait(SETTLE_S, tls.reloader)
    assert tls.reloader.current is first


def test_ca_stays_trusted_while_a_shortened_bundle_may_be_incomplete(clock: Clock, pki: Pki, tmp_path: Path) -> None:
    files = install(tmp_path, pki.old, pki.both)
    tls = Tls.load(*files)
    warnings = warnings_of(tls.reloader)
    for _ in range(2):  # the second time waits as long as the first
        replace(files.ca, pki.old_ca)
        clock.wait(REMOVAL_S - 1, tls.reloader)
        assert trusted(tls) == 2 and "a CA is no longer listed" in warnings.pop()
        replace(files.ca, pki.both)
        clock.wait(2 * REMOVAL_S, tls.reloader)
    assert (trusted(tls), tls.reloader.removals, warnings) == (2, 0, [])


def test_rewriting_the_files_does_not_postpone_a_removal(clock: Clock, pki: Pki, tmp_path: Path) -> None:
    tls = Tls.load(*install(tmp_path, pki.old, pki.both))
    for _ in range(4):
        install(tmp_path, pki.new, pki.new_ca)
        clock.wait(REMOVAL_S / 3, tls.reloader)
    assert (trusted(tls), tls.reloader.removals) == (1, 1)


def test_reordered_bundle_with_other_line_endings_removes_nothing(clock: Clock, pki: Pki, tmp_path: Path) -> None:
    tls = Tls.load(*install(tmp_path, pki.old, pki.both))
    install(tmp_path, pki.old, (pki.new_ca + pki.old_ca).replace(b"\n", b"\r\n"))
    clock.wait(2 * REMOVAL_S, tls.reloader)
    assert (trusted(tls), tls.reloader.removals) == (2, 0)


@pytest.mark.parametrize("is_recent", [False, True])
def test_idle_client_catches_up_with_one_check(clock: Clock, pki: Pki, tmp_path: Path, is_recent: bool) -> None:
    reloader = client_context(None, None, install(tmp_path, pki.old, pki.old_ca).ca).reloader
    install(tmp_path, pki.new, pki.new_ca)
    clock.now_s, clock.wall_s = 3600.0, 0.0 if is_recent else time.time() + 3000
    assert reloader.refresh().trusted == {pki.new_ca.strip(), *[pki.old_ca.strip()] * is_recent}


@pytest.mark.parametrize(
    ("pair", "cause"),
    [("expired", "has expired"), ("new", "fails verification with --tls-ca"), ("client_only", "certificate purpose")],
)
def test_certificate_that_peers_would_refuse_is_not_used(
    clock: Clock, pki: Pki, tmp_path: Path, pair: str, cause: str
) -> None:
    tls = Tls.load(*install(tmp_path, pki.old, pki.old_ca))
    first, warnings = tls.reloader.current, warnings_of(tls.reloader)
    install(tmp_path, getattr(pki, pair), pki.old_ca)
    for _ in range(3):
        clock.wait(RETRY_S, tls.reloader)
    [warning] = warnings
    assert tls.reloader.current is first and cause in warning


def test_client_needs_no_certificate_for_servers(clock: Clock, pki: Pki, tmp_path: Path) -> None:
    reloader = client_context(*install(tmp_path, pki.old, pki.old_ca)).reloader
    install(tmp_path, pki.client_only, pki.old_ca)
    clock.wait(SETTLE_S, reloader)
    assert reloader.current.files.cert.data == Path(pki.client_only.cert).read_bytes()


def test_pipes_are_read_once_beside_files_that_are_reloaded(clock: Clock, pki: Pki, tmp_path: Path) -> None:
    files = install(tmp_path, pki.old, pki.old_ca)
    with piped(files.key) as key, piped(files.ca) as ca, open(files.ca) as opened:
        tls = Tls.load(files.cert, key, files.ca)
        for path in (ca, f"/dev/fd/{opened.fileno()}"):
            assert not hasattr(client_context(None, None, path), "reloader")
    replace(files.ca, pki.both)
    clock.wait(SETTLE_S, tls.reloader)
    assert trusted(tls) == 2


def test_missing_file_pipe_and_file_of_another_user_are_not_opened(
    clock: Clock, pki: Pki, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca = Path(install(tmp_path, pki.old, pki.old_ca).ca)
    reloader = client_context(None, None, str(ca)).reloader
    first, warnings = reloader.current, warnings_of(reloader)
    ca.unlink()
    clock.wait(REMOVAL_S, reloader)
    os.mkfifo(ca)
    clock.wait(REMOVAL_S, reloader)
    replace(ca, pki.both)
    foreign = os.stat_result((*ca.stat()[:4], 54321, *ca.stat()[5:]))
    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", lambda path: foreign)
        clock.wait(REMOVAL_S, reloader)
    causes = ["No such file or directory", "not a regular file", "it now belongs to user 54321"]
    assert reloader.current is first and all(cause in text for cause, text in zip(causes, warnings, strict=True))


def test_customized_context_is_never_replaced(pki: Pki) -> None:
    changes = (
        lambda context: setattr(context, "check_hostname", False),
        lambda context: context.load_cert_chain(pki.old.cert, pki.old.key),
        lambda context: context.load_verify_locations(cafile=pki.new.ca),
        lambda context: context.load_default_certs(),
    )
    for change in changes:
        context = client_context(None, None, pki.old.ca)
        assert isinstance(context, ssl.SSLContext) and hasattr(context, "reloader")
        change(context)
        assert not hasattr(context, "reloader")


# ---- the cluster key

OLD, NEW = new_secret().encode(), new_secret().encode()


def key_file(folder: Path, *keys: bytes) -> Path:
    replace(path := folder / "cluster.key", b"".join(key + b"\n" for key in keys))
    return path


def test_key_is_added_at_once_and_removed_later(clock: Clock, tmp_path: Path) -> None:
    key = pickle.loads(pickle.dumps(ClusterKey.load(key_file(tmp_path, OLD))))
    key_file(tmp_path, NEW)
    clock.wait(SETTLE_S, key.reloader)
    assert (key.keys, key.reloader.removals) == ((NEW, OLD), 0)
    clock.wait(REMOVAL_S, key.reloader)
    assert (key.keys, key.reloader.removals) == ((NEW,), 1)


def test_retained_keys_never_exceed_the_limit_of_a_challenge(clock: Clock, tmp_path: Path) -> None:
    key, keys = ClusterKey.load(key_file(tmp_path, OLD)), [new_secret().encode() for _ in range(CLUSTER_KEYS_MAX)]
    key_file(tmp_path, *keys)
    clock.wait(SETTLE_S, key.reloader)
    assert (list(key.keys), key.reloader.removals) == (keys, 1)


def test_key_that_is_cut_anywhere_is_not_used(clock: Clock, tmp_path: Path) -> None:
    key = ClusterKey.load(path := key_file(tmp_path, OLD))
    warnings = warnings_of(key.reloader)
    for content in (start + NEW[:size] for start in (b"", OLD + b"\n") for size in range(len(NEW))):
        replace(path, content)
        clock.wait(2 * REMOVAL_S, key.reloader)
        assert key.keys == (OLD,)
    assert "the last key seems incomplete" in warnings[-1]


# ---- connections


async def listen(tls: Tls | None) -> Listening:
    listening = Listening()
    listening.server = await Server.listen("127.0.0.1", 0, listening._on_connection, ssl=tls and tls.server)
    listening.address = f"127.0.0.1:{listening.server.port}"
    return listening


@both_loops
@pytest.mark.parametrize("side", ["server", "client"])
def test_only_the_removal_of_a_ca_closes_connections(
    loop: str, side: str, clock: Clock, pki: Pki, tmp_path: Path
) -> None:
    async def main() -> None:
        ends = {name: Tls.load(*install(tmp_path / name, pki.old, pki.both)) for name in ("server", "client")}
        listening, reloader = await listen(ends["server"]), ends[side].reloader
        connect = partial(Channel.open, listening.address, Hello.of_client(), ssl=ends["client"].client)
        channels = [await connect() for _ in range(4)]
        install(tmp_path / side, pki.new, pki.both)
        clock.wait(2 * REMOVAL_S, reloader)
        channels.append(await connect())
        assert listening.names[-1] == ("new" if side == "client" else "node")
        await asyncio.sleep(3 * reloading.CHECK_S)
        assert [await each.request(1, [b"x"], timeout_s=NEVER_S) for each in channels] == [[b"x"]] * 5

        for connection in listening.server.connections:
            connection.on_frame = lambda *_: None
        in_flight = [asyncio.ensure_future(each.request(1, [], timeout_s=NEVER_S)) for each in channels]
        await asyncio.sleep(0)
        install(tmp_path / side, pki.new, pki.new_ca)
        clock.wait(REMOVAL_S, reloader)
        assert {type(each) for each in await asyncio.gather(*in_flight, return_exceptions=True)} == {ConnectionLost}
        with pytest.raises(TlsRefused, match="not signed by the CA"):
            await connect()
        await listening.stop()

    run(loop, main)


@both_loops
def test_removal_of_a_key_closes_a_transport_that_was_handed_over(loop: str, clock: Clock, tmp_path: Path) -> None:
    async def main() -> None:
        key, listening = ClusterKey.load(key_file(tmp_path, OLD, NEW)), await listen(None)
        channel = await Channel.open(listening.address, Hello.of_client())
        accepted: Connection = next(iter(listening.server.connections))
        accepted.depend_on(key.reloader)
        accepted.hand_over(asyncio.Protocol())
        key_file(tmp_path, NEW)
        clock.wait(REMOVAL_S, key.reloader)
        await until(lambda: channel.closed)
        await listening.stop()

    run(loop, main)
