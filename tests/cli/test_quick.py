"""The fast path of one-shot commands: it imports little, and behaves exactly like the general path.

Programs run against a scripted cluster, with the fast path's short timeouts raised, so that a slow machine can't make
it fall back.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import os
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

import raftkv
from raftkv.cli import quick
from raftkv.cli.exit_codes import ExitCode
from raftkv.cli.interpreter import programs
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.oneshot import execute
from raftkv.cli.output.printers import Printer
from raftkv.cli.output.results import Done, Found, Missing, Result
from raftkv.cli.tools.local.state import new_state, save
from raftkv.client import writes
from raftkv.client.kv import RaftKV
from raftkv.client.settings import CLIENT_KEYS, OUTPUTS
from raftkv.machines.commands.keys import KeyWrite
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol import cluster_versions as cluster_versions
from raftkv.protocol import errors
from raftkv.protocol.limits import KEY_BYTES_MAX
from raftkv.protocol.messages import Verb, encode_refused
from raftkv.protocol.requests.reads import FOLLOWER_OK
from raftkv.protocol.security.bare_tls import bare_client_context, complete
from raftkv.protocol.tls import client_context, server_context
from raftkv.protocol.transport.connection import Server
from tests.cli.clusters import clean_environment
from tests.cli.quick_programs import ALLOWED, ENTRY_POINT, LIST_IMPORTS, PATIENT
from tests.client.fakes import Asked, FakeCluster, FakeServer, apply_and_reset, first, on_verb, refusing
from tests.client.served import Held, Served
from tests.nobody import NOBODY
from tests.protocol.certificates import HERE, Authority
from tests.waiting import HANG_S, wait_until
from tests.wire import INCR, KEY

TABLE = programs.command_table("raftkv-kv")

NO_FALLBACK = "sys.modules['raftkv.cli.interpreter.programs'] = None\n"


class Cluster(FakeCluster):
    """A scripted cluster that has INCR."""

    def _apply(self, op: int, key: bytes, args: list[Any]) -> list[Any]:
        if op == INCR:
            return [0, args[0], 1]
        return super()._apply(op, key, args or [b""])


@pytest.fixture
def served() -> Iterator[Served]:
    served = Served(Cluster())
    yield served
    served.stop()


def start(
    served: Served, *arguments: str, before: str = "", stdout: Any = subprocess.PIPE, **variables: str
) -> subprocess.Popen[bytes]:
    """Start `raftkv-kv`, which first runs the code `before`.

    `-S` keeps out what .pth files import: an editable install's would hide pathlib, re and others.
    """
    path = os.pathsep.join(str(Path(str(module.__file__)).parents[1]) for module in (raftkv, msgpack))
    defaults = {"RAFTKV_CONTROLLERS": ",".join(served.cluster.addresses), "RAFTKV_TIMEOUT": str(4 * HANG_S)}
    return subprocess.Popen(
        [sys.executable, "-S", "-c", f"import os, site, sys\n{before}\n{PATIENT}{ENTRY_POINT}", *arguments],
        env=clean_environment(PYTHONPATH=path, **{**defaults, **variables}),
        stdin=subprocess.PIPE,
        stdout=stdout,
        stderr=subprocess.PIPE,
    )


def finish(process: subprocess.Popen[bytes], stdin: bytes = b"") -> tuple[int, bytes, str]:
    try:
        out, err = process.communicate(stdin, timeout=HANG_S)
    finally:
        process.kill()
    return process.returncode, out, err.decode()


def kv(served: Served, *arguments: str, **options: Any) -> tuple[int, bytes, str]:
    return finish(start(served, *arguments, **options))


# ---- imports

ALLOWED_WITH_TLS = {
    *("_ssl", "raftkv.protocol.security"),
    *(f"raftkv.protocol.security.{name}" for name in ("bare_tls", "pem_files", "tls_policy")),
}


@pytest.mark.parametrize("source", ["option", "local cluster", "settings file"])
def test_get_and_put_import_nothing_heavy(served: Served, source: str, tmp_path: Path) -> None:
    addresses, options = served.cluster.addresses, []
    variables = {"RAFTKV_CONTROLLERS": None}
    if source == "option":
        parser, options = "os", ["--controllers", ",".join(addresses)]
    elif source == "local cluster":
        parser, variables["RAFTKV_DATA_DIR"] = "json", str(tmp_path)
        state = new_state(1, 1, 4, 20_000)
        for process, address in zip(state.processes, addresses, strict=False):
            process.addr = address
        save(tmp_path, state)
    else:
        parser, variables["RAFTKV_CONFIG"] = "tomllib", str(tmp_path / "config.toml")
        (tmp_path / "config.toml").write_text(f"controllers = {json.dumps(addresses)}\n")
    for arguments, output in ((("put", "k", "v"), b"OK\n"), (("get", "k"), b"v\n")):
        code, out, err = kv(served, *options, *arguments, before=LIST_IMPORTS.format(parser=parser), **variables)
        assert (code, out) == (0, output), err
        assert "raftkv.cli.quick" in err.split(), "the command fell back to the general path"
        assert set(err.split()) - ALLOWED == set()


# ---- copied constants


def test_the_constants_equal_their_originals() -> None:
    for name in ("REFUSED", "NOT_FOUND", "OUTCOME_UNKNOWN"):
        assert getattr(quick, name) == ExitCode[name]
    originals = (
        writes.put(b"k", b"v", None, None, None, False),
        writes.append(b"k", b"v", None),
        writes.delete(b"k", None),
        writes.incr(b"k", 1, None),
    )
    copies = {name: (op, kind) for name, (op, _, kind, _) in quick.COMMANDS.items() if name != "get"}
    assert copies == {name: (command.number(), kind) for name, command, kind in originals}
    assert {alias: name for name in quick.COMMANDS for alias in TABLE.by_name[name].aliases} == quick.ALIASES


def test_no_option_or_variable_is_ignored() -> None:
    """The fast path declines unknown options, but it can't notice an unknown variable."""
    options = [*TABLE.options, *(option for name in quick.COMMANDS for option in TABLE.by_name[name].options)]
    assert {name: option.key for option in options if option.key in CLIENT_KEYS for name in option.names} == (
        quick.OPTIONS
    )
    variables = {option.environment for option in options if option.variable}
    assert variables == {*(f"RAFTKV_{key.upper()}" for key in (*CLIENT_KEYS, "context")), *quick.OTHER_VARIABLES}


# ---- arguments


def request_of_general_path(arguments: Sequence[str]) -> tuple[Any, ...]:
    """Return the one request that the general path makes for these arguments, and its settings."""
    requests: list[tuple[Any, ...]] = []
    settings: list[Any] = []

    async def get(client: RaftKV, key: bytes) -> None:
        requests.append(("get", key, []))

    async def incr(client: RaftKV, key: bytes, by: int, ttl_s: None, max_ttl_s: None) -> int:
        return int(await write(client, *writes.incr(key, by, ttl_s)))

    async def write(client: RaftKV, name: str, command: KeyWrite, result_type: type) -> Any:
        assert command.number() == quick.COMMANDS[name][0]
        requests.append((name, command.key, command.to_array()[KEY + 1 :]))
        return result_type()

    async def run_one(session: Any, printer: Printer, call: Call) -> ExitCode:
        output = call.options.by_key.get("output", printer.output)
        settings.extend((session.settings.controllers, session.timeout_s(call.options), output))
        return await execute(session, printer.onto(io.BytesIO(), output), call)

    with patch.multiple(RaftKV, get=get, incr=incr, _write=write), patch.object(programs, "run_one", run_one):
        programs._run("raftkv-kv", arguments, os.environ)
    [request] = requests
    return (*request, *settings)


def is_taken_by_fast_path(arguments: Sequence[str], **variables: str) -> bool:
    """Return whether the fast path takes the arguments. If it does, the general path must understand the same."""
    with patch.dict(os.environ, clean_environment(**{"RAFTKV_CONTROLLERS": NOBODY, **variables}), clear=True):
        try:
            name, key, args, settings = quick._parse(arguments)
        except ValueError:
            return False
        output = settings.get("output") or ("table" if sys.stdout.isatty() else "plain")
        understood = (name, key, args, settings["controllers"], settings["timeout"], output)
        assert understood == request_of_general_path(arguments)
    return True


@pytest.mark.parametrize(
    "line",
    ["get k", "GET @k", "set k -5", "put k a=b", "append k a@", "Del k", "incr k", "incr 7 -007", "put k \udcff",
     "-o JSON get k", "get --output=table k --timeout 1500ms", "get k -o=json -o plain", "get k --ctrl-peers h:1,h:2"],
)  # fmt: skip
def test_what_the_fast_path_takes(line: str) -> None:
    assert is_taken_by_fast_path(line.split())


@pytest.mark.parametrize(
    "line",
    ["", "get", "get a b", "put k", "put k v w", "put k -", "put k @file", "put k @@", "put k -x", "put k -²",
     "-- put k v", "put \\xffredis-db2:k v",
     "put k v --ttl 1", "put k v -h", "put k v -o", "put k v -o xml", "put k v --timeout 0.5",
     "put k v --tls-ca ca.crt", "delete k --yes", "incr k +1", "incr k 1_0", "incr k ٣", "incr k 1 2",
     "incr k 9223372036854775808", "cas k a b", pytest.param("get " + "k" * (KEY_BYTES_MAX + 1), id="long key")],
)  # fmt: skip
def test_what_the_fast_path_declines(line: str) -> None:
    assert not is_taken_by_fast_path(line.split())


WORDS = st.sampled_from(["k", "v", "", "5", "-5", "-0", " 5", "-.5", "-5x", "-", "--", "@f", "é", "\udcff", "=", "get"])
OPTIONS = st.sampled_from(
    [["-o", "json"], ["--output=Table"], ["-ojson"], ["-o"], ["--timeout", "2s"], ["--timeout=nan"], ["--timeout"],
     ["--controllers", "a:1 b:2"], ["--ctrl-peers=c:3"], ["--controllers="], ["--tls-key="], ["--keep-going"]]
)  # fmt: skip
VARIABLES = st.sampled_from(
    [("RAFTKV_OUTPUT", "json"), ("RAFTKV_OUTPUT", "x"), ("RAFTKV_TIMEOUT", "3"), ("RAFTKV_TIMEOUT", ""),
     ("RAFTKV_PIPELINE", "x"), ("RAFTKV_TLS_CA", "ca"), ("RAFTKV_CONFIG", os.devnull), ("RAFTKV_TTL", "5")]
)  # fmt: skip


@pytest.mark.long
@given(st.sampled_from([*quick.COMMANDS, *quick.ALIASES]), st.lists(VARIABLES, max_size=1), st.data())
def test_both_paths_understand_the_same(name: str, variables: list[tuple[str, str]], data: st.DataObject) -> None:
    least = quick.COMMANDS[quick.ALIASES.get(name, name)][1]
    arguments = [name, *data.draw(st.lists(WORDS, min_size=least, max_size=2))]
    for option in data.draw(st.lists(OPTIONS, max_size=2)):
        at = data.draw(st.integers(0, len(arguments)))
        arguments[at:at] = option
    is_taken_by_fast_path(arguments, **dict(variables))


def test_options_override_variables_which_override_the_file(tmp_path: Path) -> None:
    path = tmp_path / "config.toml"
    path.write_text('controllers = ["a:1"]\ntimeout = 7\noutput = "json"\n')
    for options in ([], ["-o", "table", "--timeout=2", "--controllers=c:3"]):
        for variables in ({"RAFTKV_CONTROLLERS": None}, {"RAFTKV_OUTPUT": "plain", "RAFTKV_TIMEOUT": "3"}):
            assert is_taken_by_fast_path(["get", "k", *options], RAFTKV_CONFIG=str(path), **variables)
    path.write_text("[daemon]\nunknown = 1\n")
    assert not is_taken_by_fast_path(["get", "k"], RAFTKV_CONFIG=str(path))


@pytest.mark.long
def test_a_settings_file_that_is_a_pipe_is_read_once(served: Served) -> None:
    """As with RAFTKV_CONFIG=<(…). If the fast path drained it, a retry would go to the local cluster instead."""
    served.cluster.data[b"k"] = (b"a\nb", 1)
    settings = f'controllers = {json.dumps(served.cluster.addresses)}\noutput = "table"\n'
    process = start(served, "get", "k", RAFTKV_CONFIG="/dev/stdin", RAFTKV_CONTROLLERS=None)
    assert finish(process, settings.encode()) == (0, b"a\nb\n", "")


@pytest.mark.long
def test_a_settings_file_that_breaks_the_parser_is_one_line(served: Served, tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text("timeout = " + "[" * 5_000)
    code, _, err = kv(served, "get", "k", RAFTKV_CONFIG=str(tmp_path / "config.toml"))
    assert code != 0 and err.count("\n") == 1


# ---- output


def printed(name: str, result: Result, form: str) -> bytes:
    stream = io.BytesIO()
    asyncio.run(Printer(form, stream).show(result, TABLE.by_name[name].forms))
    return stream.getvalue()


@pytest.mark.parametrize("form", OUTPUTS)
def test_both_paths_print_the_same_for_get(form: str) -> None:
    simple = [b"", b"v", b" a  b ", b'"\\', "é日本".encode(), b"x" * 100_000]
    special = [b"a\nb", b"a\tb", b"\x1b[2J", b"\0", b"\xff", b"\xed\xa0\x80", "\u2028\u202e".encode()]
    for key in (b"k", b"", b'"\n', b"\xff"):
        for value in (None, *simple, *special):
            output = quick._output("get", key, [value, 7], form)
            result = Missing(key) if value is None else Found(key, value, 7)
            assert output in (None, printed("get", result, form))
            assert output is not None or (form != "plain" and (key == b"\xff" or value in special))


@pytest.mark.parametrize("form", OUTPUTS)
def test_both_paths_print_the_same_for_writes(form: str) -> None:
    results: list[tuple[str, str, Any]] = [("put", "version", 1), ("append", "version", 1 << 62)]
    results += [("delete", "existed", True), ("delete", "existed", False), ("incr", "value", 0), ("incr", "value", -3)]
    for name, field, value in results:
        assert quick._output(name, b"\xff", [0, value], form) == printed(name, Done({field: value}), form)
        assert quick._output(name, b"k", [0, None], form) is None


@pytest.mark.long
@pytest.mark.parametrize("trouble", ["full", "full after one byte", "broken pipe"])
@pytest.mark.parametrize(("line", "expected"), [("get k", ExitCode.REFUSED), ("append k v", ExitCode.OUTCOME_UNKNOWN)])
def test_output_that_fails(served: Served, trouble: str, line: str, expected: int, tmp_path: Path) -> None:
    """Exit code 1 promises that nothing was written."""
    served.cluster.data[b"k"] = (b"value", 1)
    before = ""
    if trouble == "broken pipe":
        reader, stdout = os.pipe()
        os.close(reader)
    elif trouble == "full":
        stdout = os.open("/dev/full", os.O_WRONLY)
    else:
        stdout = os.open(tmp_path / "out", os.O_WRONLY | os.O_CREAT)
        before = "sys.dont_write_bytecode = True\nimport resource\nresource.setrlimit(resource.RLIMIT_FSIZE, (1, 1))"
    code, _, err = kv(served, *line.split(), before=before, stdout=stdout)
    os.close(stdout)
    is_write = expected == ExitCode.OUTCOME_UNKNOWN
    assert (code, len(served.cluster.applied), "the command succeeded" in err) == (expected, is_write, is_write)
    assert err.count("\n") <= 1


@pytest.mark.long
@pytest.mark.parametrize(("value", "shown"), [(b"v", b"v\r\n"), (b"\x1b[2J", b"\\x1b[2J\r\n")])
def test_a_terminal_gets_the_table_form(served: Served, value: bytes, shown: bytes) -> None:
    served.cluster.data[b"k"] = (value, 1)
    screen, terminal = os.openpty()
    try:
        assert kv(served, "get", "k", stdout=terminal) == (0, None, "")
        received = b""
        while not received.endswith(b"\n"):
            received += os.read(screen, 100)
        assert received == shown
    finally:
        os.close(screen)
        os.close(terminal)


@pytest.mark.long
def test_nothing_is_sent_if_standard_output_is_closed(served: Served) -> None:
    code, _, err = kv(served, "put", "k", "v", before="os.close(1)\nsys.stdout = None")  # as Python starts with >&-
    assert (code, served.cluster.applied) == (ExitCode.REFUSED, [])
    assert "standard output is closed" in err


# ---- connections, redirects and fallbacks


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ca"))


@contextlib.contextmanager
def served_with(context: ssl.SSLContext) -> Iterator[Served]:
    with patch.object(Server, "listen", partial(Server.listen, ssl=context)):
        served = Served(Cluster())
    try:
        yield served
    finally:
        served.stop()


@pytest.mark.long
@pytest.mark.parametrize("login", ["certificate", "password"])
def test_tls_imports_nothing_heavy(authority: Authority, login: str, tmp_path: Path) -> None:
    files, value = authority.issue("node"), "v" * 100_000  # several TLS records
    (tmp_path / "secret").write_text("rkv_0123\n")
    with_password = ["--tls-ca", files.ca, "--user", "app", "--password-file", str(tmp_path / "secret")]
    options = files.options if login == "certificate" else with_password
    with served_with(server_context(*files, clients_optional=login == "password")) as served:
        options += ["--controllers", f"localhost:{served.cluster.controllers[0].port}"]  # the groups have IP addresses
        for arguments, output in ((("put", "k", value), "OK"), (("get", "k"), value)):
            code, out, err = kv(served, *options, *arguments, before=LIST_IMPORTS.format(parser="os") + NO_FALLBACK)
            assert (code, out.decode()) == (0, output + "\n"), err
            assert set(err.split()) - ALLOWED - {"raftkv.cli.interpreter.programs"} == ALLOWED_WITH_TLS


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("wrong CA", "has a certificate that is not signed by the CA in --tls-ca"),
        ("wrong IP address", "has a certificate that is not valid for 127.0.0.1"),
        ("wrong host name", "has a certificate that is not valid for localhost"),
        ("host only in the common name", "has a certificate that is not valid for localhost"),
        ("expired", "has an expired certificate"),
        ("TLS 1.2", "uses an incompatible TLS version"),
        ("foreign client", "rejected our certificate"),
        ("client without TLS", "requires TLS"),
    ],
)
def test_tls_fault_is_reported_and_nothing_is_sent(
    authority: Authority, fault: str, message: str, tmp_path: Path
) -> None:
    client, foreign = authority.issue("client"), Authority(tmp_path).issue("foreign")
    hosts = {"wrong IP address": "IP:127.0.0.2", "wrong host name": "IP:127.0.0.1,DNS:other"}
    hosts["host only in the common name"] = ""
    server = authority.issue("localhost", hosts.get(fault, HERE), days=-1 if fault == "expired" else 1)
    context = server_context(*(foreign if fault == "wrong CA" else server)._replace(ca=client.ca))
    if fault == "TLS 1.2":
        context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2
    options = {"foreign client": foreign._replace(ca=client.ca).options, "client without TLS": []}
    host = "localhost" if "localhost" in message else "127.0.0.1"
    with served_with(context) as served:
        controllers = ",".join(f"{host}:{each.port}" for each in served.cluster.controllers)
        # The system's CAs must not count.
        variables = {"RAFTKV_CONTROLLERS": controllers, "SSL_CERT_FILE": foreign.ca}
        code, out, err = kv(served, "put", "k", "v", *options.get(fault, client.options), **variables)
        assert (code, out, err.count("\n"), served.hellos) == (ExitCode.REFUSED, b"", 1, 0)
        assert message in err


@pytest.mark.long
def test_wrong_password_with_tls_is_reported(authority: Authority) -> None:
    def refuse(server: FakeServer, connection: Any, frame: list[Any]) -> None:
        connection.send(encode_refused(errors.NotAuthenticated("wrong user name or secret")))

    files = authority.issue("node")
    with patch.object(FakeServer, "_on_frame", refuse), served_with(server_context(*files)) as served:
        code, out, err = kv(served, "get", "k", *files.options, RAFTKV_PASSWORD="wrong")
    assert (code, out, err.count("\n")) == (ExitCode.REFUSED, b"", 1)
    assert "wrong user name or secret" in err


@pytest.mark.long
def test_a_retry_with_tls_reads_no_file_again(authority: Authority) -> None:
    files = authority.issue("deleted")
    once = first(1, lambda asked: Path(files.key).unlink() or apply_and_reset(asked))
    with served_with(server_context(*files)) as served:
        for gid in served.cluster.gids:
            served.cluster.groups[gid][0].rules.append(once)
        assert kv(served, "append", "k", "v", *files.options) == (0, b"OK\n", "")
        assert served.cluster.data[b"k"][0] == b"v" and not Path(files.key).exists()


@pytest.mark.long
def test_a_get_with_tls_accepts_a_follower_to_save_a_handshake(authority: Authority) -> None:
    def follower_read(asked: Asked) -> bool:
        _, flags, *_ = asked.body
        if flags & FOLLOWER_OK:
            served.cluster.leaders[asked.server.hello.gid].answer(asked)
            return True
        return False

    no_hedging = f"from raftkv.client.rpc import hedging\nhedging.TLS_HEDGE_AFTER_S = {HANG_S}\n"
    files = authority.issue("node")
    with served_with(server_context(*files)) as served:
        served.cluster.data[b"k"] = (b"v", 1)
        for gid in served.cluster.gids:
            served.cluster.everywhere(gid, on_verb(Verb.READ, follower_read))
        start_at_follower = f"os.getpid = lambda: 4\n{no_hedging}{NO_FALLBACK}"
        assert kv(served, "get", "k", *files.options, before=start_at_follower) == (0, b"v\n", "")
        dialed = [each for group in served.cluster.groups.values() for each in group if each.hellos]
        assert len(dialed) == 1 and dialed[0] not in served.cluster.leaders.values()


def test_both_paths_have_the_same_tls_settings(authority: Authority) -> None:
    files = authority.issue("node")
    bare, general = bare_client_context(*files), client_context(*files)
    complete(bare)
    names = ("verify_mode", "verify_flags", "check_hostname", "hostname_checks_common_name", "options", "protocol")
    for name in (*names, "minimum_version", "maximum_version", "security_level"):
        assert getattr(bare, name) == getattr(general, name), name
    assert (bare.get_ciphers(), bare.get_ca_certs()) == (general.get_ciphers(), general.get_ca_certs())


@pytest.mark.long
def test_ipv6() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("no IPv6 loopback")
    listen = Server.listen
    with (
        patch.object(Server, "listen", lambda host, *rest: listen("::1", *rest)),
        patch.object(FakeServer, "address", property(lambda server: f"[::1]:{server.port}")),
        contextlib.ExitStack() as stack,
    ):
        served = Served(Cluster())
        stack.callback(served.stop)
        assert kv(served, "put", "k", "v", before=NO_FALLBACK) == (0, b"OK\n", "")


@pytest.mark.long
def test_every_command_follows_one_redirect(served: Served) -> None:
    cluster = served.cluster
    cluster.shard_map = ShardMap(1, (1,) * cluster.shards, {1: (cluster.groups[1][1].address,)})
    lines = {"put k a": b"OK\n", "append k b": b"OK\n", "get k": b"ab\n", "del k": b"OK\n", "incr k -2": b"-2\n"}
    follower = f"localhost:{cluster.controllers[1].port}"
    for line, output in lines.items():
        assert kv(served, *line.split(), before=NO_FALLBACK, RAFTKV_CONTROLLERS=follower) == (0, output, "")
    assert kv(served, "get", "k", before=NO_FALLBACK) == (ExitCode.NOT_FOUND, b"", "")
    assert [asked.command for asked in cluster.groups[1][1].asked(Verb.WRITE)] == cluster.applied


@pytest.mark.long
@pytest.mark.parametrize(
    "rule",
    [
        pytest.param(apply_and_reset, id="connection lost"),
        pytest.param(refusing(errors.NotLeader(None)), id="no leader", marks=pytest.mark.long),
        pytest.param(refusing(errors.NotLeader(NOBODY)), id="dead leader", marks=pytest.mark.long),
        pytest.param(refusing(errors.WrongGroup(1, -1)), id="wrong group", marks=pytest.mark.long),
    ],
)
def test_the_general_path_retries_the_same_command(served: Served, rule: Any) -> None:
    cluster, once = served.cluster, first(1, rule)
    for gid in cluster.gids:
        cluster.groups[gid][0].rules.append(once)
    assert kv(served, "append", "k", "v") == (0, b"OK\n", "")
    assert cluster.data[b"k"][0] == b"v"
    assert len(cluster.asked(Verb.WRITE)) > 1
    assert len({asked.body[-1] for asked in cluster.asked(Verb.WRITE)}) == 1


@pytest.mark.long
@pytest.mark.parametrize("changed", ["broken", f'controllers = "{NOBODY}"\nuser = "other"'], ids=["broken", "changed"])
def test_a_retry_uses_the_settings_of_the_first_attempt(served, tmp_path, changed):
    cluster, path = served.cluster, tmp_path / "config.toml"
    path.write_text(f'controllers = {json.dumps(cluster.addresses)}\noutput = "json"')
    once = first(1, lambda asked: path.write_text(changed) and apply_and_reset(asked))
    for gid in cluster.gids:
        cluster.groups[gid][0].rules.append(once)
    code, out, err = kv(served, "append", "k", "v", RAFTKV_CONFIG=str(path), RAFTKV_CONTROLLERS=None)
    assert (code, err, cluster.data[b"k"][0]) == (0, "", b"v") and json.loads(out)["ok"]


@pytest.mark.long
@pytest.mark.parametrize(
    "shard_map",
    [[0, [0], []], [1, [], []], [1, [1], [[1, []]]], [1, [1], [[1, [7]]]], [1, [1], [[1, [NOBODY]]]], "nonsense"],
    ids=["no groups", "no shards", "no replicas", "bad address", "dead replica", "nonsense"],
)
def test_a_useless_shard_map_falls_back(served: Served, shard_map: Any) -> None:
    def answer(asked: Asked) -> bool:
        asked.reply([msgpack.packb(shard_map), 1_000])
        return True

    served.cluster.everywhere(0, first(1, on_verb(Verb.CONFIG, answer)))
    assert kv(served, "put", "k", "v") == (0, b"OK\n", "")
    assert len(served.cluster.applied) == 1


@pytest.mark.long
def test_a_server_of_another_role_gets_no_write(served: Served) -> None:
    stranger = served.cluster.groups[1][0]
    code, out, err = kv(served, "put", "k", "v", RAFTKV_CONTROLLERS=stranger.address)
    assert (code, out, err.count("\n"), stranger.asked(Verb.WRITE)) == (ExitCode.REFUSED, b"", 1, [])


@pytest.mark.long
@pytest.mark.parametrize("line", ["get k", "put k v"])
def test_a_server_of_another_group_gets_no_write_and_its_value_is_ignored(served: Served, line: str) -> None:
    cluster = served.cluster
    cluster.data[b"k"] = (b"v", 1)
    stranger = cluster.groups[2][0]
    cluster.shard_map = ShardMap(1, (1,) * cluster.shards, {1: (stranger.address,)})
    stranger.hello = replace(stranger.hello, highest=cluster_versions.PRESENT.highest)
    cluster.everywhere(2, on_verb(Verb.READ, lambda asked: asked.reply([b"wrong", 1]) or True))
    code, out, _ = kv(served, *line.split())
    assert (code, out, cluster.asked(Verb.WRITE)) == (ExitCode.REFUSED, b"", [])


@pytest.mark.parametrize(("line", "output"), [("get k", b"v\n"), ("put k w", b"OK\n")])
def test_sequential_round_trips(served: Served, line: str, output: bytes) -> None:
    """The servers stay silent until all messages of a round have arrived, so any additional round would hang."""
    cluster = served.cluster
    cluster.data[b"k"] = (b"v", 1)
    cluster.shard_map = ShardMap(1, (1,) * cluster.shards, {1: tuple(each.address for each in cluster.groups[1])})
    for server in cluster.servers:
        server.says_hello, server.hello = False, replace(server.hello, highest=cluster_versions.PRESENT.highest)
        server.rules += [on_verb(verb, lambda asked: True) for verb in (Verb.CONFIG, Verb.READ)]

    def round_trip(servers: list[FakeServer], requests: int) -> None:
        wait_until(lambda: all((len(each.hellos), len(each.requests)) == (1, requests) for each in servers))
        served.do(lambda: [(each.greet(), *map(each.answer, each.requests)) for each in reversed(servers)])

    process = start(served, *line.split(), before=NO_FALLBACK)
    try:
        round_trip(cluster.controllers, 1)
        round_trip(cluster.groups[1], 1 if line == "get k" else 0)
        assert finish(process) == (0, output, "")
    finally:
        process.kill()
    assert served.hellos == 6
    assert len(cluster.asked(Verb.WRITE)) <= 2, "at most one redirect"


@pytest.mark.parametrize("trouble", ["down", "silent", "starting", "cut off"])
def test_an_unhealthy_follower_causes_no_fallback(served: Served, trouble: str) -> None:
    cluster = served.cluster
    cluster.data[b"k"] = (b"v", 1)
    for _, follower, _ in (cluster.controllers, *cluster.groups.values()):
        if trouble == "down":
            served.do(follower.stop)
        elif trouble == "silent":
            follower.says_hello, follower.rules = False, [lambda asked: True]
        else:
            follower.rules = [refusing(errors.Unavailable("") if trouble == "starting" else errors.NotLeader(None))]
    assert kv(served, "get", "k", before=f"os.getpid = lambda: 4\n{NO_FALLBACK}") == (0, b"v\n", "")


# ---- Ctrl-C


@pytest.mark.long
@pytest.mark.parametrize(
    ("line", "verb", "message"),
    [
        ("put k v", Verb.WRITE, "Put k: interrupted; the write may have been applied"),
        pytest.param("get k", Verb.READ, "Get k: interrupted; nothing was changed", marks=pytest.mark.long),
    ],
)
def test_ctrl_c_while_waiting_for_the_reply(served: Served, line: str, verb: Verb, message: str) -> None:
    held = Held(served, verb)
    process = start(served, *line.split())
    held.wait_for(1)
    process.send_signal(signal.SIGINT)
    code, out, err = finish(process)
    assert (code, out, err.count("\n")) == (130, b"", 1)
    assert len(held.asked) == 1 or (verb == Verb.READ and len(held.asked) <= 3), "only reads are hedged"
    assert message in err


def test_an_ignored_sigint_stays_ignored(served: Served) -> None:
    held = Held(served, Verb.WRITE)
    ignore = "import signal\nsignal.signal(signal.SIGINT, signal.SIG_IGN)\n"
    process = start(served, "put", "k", "v", before=ignore + NO_FALLBACK)
    held.wait_for(1)
    process.send_signal(signal.SIGINT)
    held.answer()
    assert finish(process) == (0, b"OK\n", "")


@pytest.mark.long
@pytest.mark.parametrize("line", ["get k", "put k v"])
def test_repeated_ctrl_c_ends_a_command_whose_output_blocks(served: Served, line: str) -> None:
    served.cluster.data[b"k"] = (b"v", 1)
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(writer, bytes(4_096))
    os.set_blocking(writer, True)
    announce = "write = os.write\nos.write = lambda *what: (write(2, b'printing\\n'), write(*what))[1]"
    process = start(served, *line.split(), before=announce, stdout=writer)

    def has_ended() -> bool:
        process.send_signal(signal.SIGINT)
        return process.poll() is not None

    try:
        assert process.stderr is not None and process.stderr.readline() == b"printing\n"
        wait_until(has_ended)
        assert finish(process) == (130, None, "")
    finally:
        process.kill()
        os.close(reader)
        os.close(writer)


AT_EVERY_LINE = f"""{PATIENT}
import itertools, signal, raftkv.cli.kv.strings, raftkv.cli.interpreter.programs, raftkv.cli.quick, raftkv.client.kv
os.getpid = lambda: 0  # every run asks the same replicas
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])  # as scripts/start-quietly does

def trace(frame, event, argument):
    global left
    if not frame.f_code.co_filename.endswith(("quick.py", "direct.py", "hedging.py", "interrupts.py", "programs.py")):
        return None
    left -= 1
    if left == 0:
        os.write(2, b"SIGINT ")
        signal.raise_signal(signal.SIGINT)
    return trace

for left in itertools.count(1):
    reader, writer = os.pipe()
    if os.fork() == 0:
        os.dup2(writer, 1)
        os.dup2(writer, 2)
        sys.argv[1:] = ["append", str(left), "v"]
        sys.settrace(trace)
        break
    os.close(writer)
    with open(reader) as pipe:
        output = pipe.read()
    print(left, os.waitstatus_to_exitcode(os.wait()[1]), repr(output), flush=True)
    if "SIGINT" not in output:
        sys.exit()
"""


@pytest.mark.release
def test_ctrl_c_at_every_line_of_a_write(served: Served) -> None:
    process = start(served, before=AT_EVERY_LINE)
    out, err = process.communicate()
    assert (process.returncode, err) == (0, b"")
    wait_until(lambda: not any(server.connections for server in served.cluster.servers))
    outcomes = set()
    for line in out.decode().splitlines():
        key, code, output = line.split(" ", 2)
        found = served.cluster.data.get(key.encode(), (None,))[0]
        assert "Traceback" not in output and found in (None, b"v"), line
        if "OK" in output:
            assert code in ("0", "130") and found, line
        else:
            assert code == "130" and (found is None or "may have been applied" in output), line
        outcomes |= {text for text in ("OK", "may have been applied", "nothing was changed") if text in output}
    assert len(outcomes) == 3
