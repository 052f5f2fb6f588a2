"""`connect` and `connect_async`: how a target, the environment and the settings file become a client's options."""

import json
import os
import ssl

import pytest

import raftkv
from raftkv.client.settings import STATE_FILE, STATE_FORMAT, TIMEOUT_S_DEFAULT, BadSettings, client_settings
from tests.client.fakes import with_cluster
from tests.protocol.certificates import Authority, needs_openssl

A, B, C = "127.0.0.1:1", "127.0.0.1:2", "[::1]:3"
"""Nothing is sent to these: a client connects only for its first request."""


@pytest.fixture(autouse=True)
def no_variables(monkeypatch):
    for name in [name for name in os.environ if name.startswith("RAFTKV_")]:
        monkeypatch.delenv(name)


@pytest.fixture(params=["blocking", "asyncio"])
def options(request):
    """A function with the arguments of `connect`. It returns the client's (addresses, timeout, reads, TLS context)."""

    def options(*arguments, **keywords):
        if request.param == "asyncio":
            kv = raftkv.connect_async(*arguments, **keywords)
        else:
            with raftkv.connect(*arguments, **keywords) as blocking:
                kv = blocking._kv
        cluster = kv._cluster
        return cluster.addresses, cluster.timeout_s, "follower" if kv._any_replica else "leader", cluster.pool.ssl

    return options


@pytest.mark.parametrize(
    "target", [[A, C], (A, C, A), f"{A},{C}", f" {A}, {C}\n", f"raftkv://{A},{C}", f"RAFTKV://{A},{C}/\n"]
)
def test_forms_of_a_target(options, target):
    assert options(target) == ((A, C), TIMEOUT_S_DEFAULT, "leader", None)


def test_arguments_override_url_parameters(options):
    url = f"raftkv://{A}/?timeout=500ms&reads=follower"
    assert options(url) == ((A,), 0.5, "follower", None)
    assert options(url, timeout_s=3, reads="leader") == ((A,), 3, "leader", None)


@pytest.mark.parametrize(
    ("target", "message"),
    [
        ("", "at least one HOST:PORT"),
        ([], "no controller"),
        ("localhost", "HOST:PORT"),
        (["localhost"], "HOST:PORT"),
        ("raftkv://", "at least one HOST:PORT"),
        (f"redis://{A}", "must have the form"),
        (f"raftkv://{A}/0", "must have the form"),
        ("raftkv://ann:hunter2", "must have the form"),
        (f"raftkv://ann:hunter2@{A}/0", "must have the form"),
        (f"raftkv://ann:hunter2?x@{A}", "percent-encode"),
        (f"raftkv://ann:1?hunter2=@{A}", "unknown URL parameter;"),
        (f"raftkv://ann:hunter2%ff@{A}", "as UTF-8"),
        (f"raftkv://hunter2@{A}", "has no password"),
        (f"raftkv://ann:hunter2@{A}?password_file=f", "both a password and a password file"),
        (f"raftkv://ann:hunter2@{A}?cluster_key=f", "either a user or the cluster key"),
        (f"raftkv://{A}?password_file=", "password_file is empty"),
        (f"raftkv://{A}?password_file=rkv_hunter2", "not the secret itself"),
        (f"raftkv://{A}?cluster_key=rkv_{'0' * 64}hunter2", "the path of"),
        (f"ann:hunter2@{A}", "without a user or password"),
        ([f"raftkv://ann:hunter2@{A}"], "without a user or password"),
        (f"raftkv://{A}?password=hunter2", "unknown URL parameter 'password'"),
        (f"raftkv://{A}?timeout=0", "a duration must be more than 0"),
        (f"raftkv://{A}?reads=any", "'leader' or 'follower'"),
        (f"raftkv://{A}?tls_cert=c.crt", "tls_key and tls_ca missing"),
        (None, "set RAFTKV_CONTROLLERS"),
    ],
)
def test_bad_target(options, target, message):
    with pytest.raises(raftkv.BadRequest, match=message) as raised:
        options(target)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("target", [("127.0.0.1", 1), A.encode(), 7000])
def test_target_of_a_wrong_type(options, target):
    with pytest.raises(TypeError, match="the target must be"):
        options(target)


def test_environment_overrides_settings_file_which_overrides_local_cluster(options, tmp_path, monkeypatch):
    processes = [{"role": "controller", "addr": A}, {"role": "shardkv", "addr": B}]
    (tmp_path / STATE_FILE).write_text(json.dumps({"format": STATE_FORMAT, "processes": processes}))
    monkeypatch.setenv("RAFTKV_DATA_DIR", str(tmp_path))
    assert options()[:2] == ((A,), TIMEOUT_S_DEFAULT)
    (tmp_path / "config.toml").write_text(f'controllers = ["{B}"]\ntimeout = 2')
    monkeypatch.setenv("RAFTKV_CONFIG", str(tmp_path / "config.toml"))
    assert options()[:2] == ((B,), 2)
    monkeypatch.setenv("RAFTKV_CONTROLLERS", C)
    monkeypatch.setenv("RAFTKV_TIMEOUT", "3")
    assert options()[:2] == ((C,), 3)
    assert options(timeout_s=4)[:2] == ((C,), 4)


@pytest.mark.parametrize("variable", ["RAFTKV_CONTEXT", "RAFTKV_CONTROLLERS", "RAFTKV_DATA_DIR"])
def test_an_empty_variable_does_not_select_the_default_cluster(options, tmp_path, monkeypatch, variable):
    (tmp_path / "config.toml").write_text(f'controllers = ["{A}"]\ncontexts.staging.controllers = ["{B}"]')
    monkeypatch.setenv("RAFTKV_CONFIG", str(tmp_path / "config.toml"))
    monkeypatch.setenv(variable, "")
    with pytest.raises(raftkv.BadRequest, match=f"{variable} is empty"):
        options()
    assert options(C)[0] == (C,)
    monkeypatch.setenv("RAFTKV_CONTEXT", "staging")
    assert options()[0] == (B,)


@pytest.mark.parametrize("given", [{"context": ""}, {"controllers": ()}, {"context": "", "controllers": (A,)}])
def test_an_empty_option_does_not_select_the_default_cluster(given):
    with pytest.raises(BadSettings, match="is empty"):
        client_settings({"RAFTKV_CONFIG": "", "RAFTKV_CONTROLLERS": A}, given)


@pytest.mark.parametrize("line", ['controllers = ""', "controllers = []", 'contexts.a.controllers = [""]'])
def test_empty_controllers_in_the_file_are_refused(options, tmp_path, monkeypatch, line):
    (tmp_path / "config.toml").write_text(line)
    monkeypatch.setenv("RAFTKV_CONFIG", str(tmp_path / "config.toml"))
    with pytest.raises(raftkv.BadRequest, match="at least one HOST:PORT"):
        options()


def test_bad_settings_matter_only_without_a_target(options, monkeypatch):
    monkeypatch.setenv("RAFTKV_TIMEOUT", "soon")
    with pytest.raises(raftkv.BadRequest, match="RAFTKV_TIMEOUT: 'soon' is not a duration"):
        options()
    assert options(A)[1] == TIMEOUT_S_DEFAULT


def test_the_output_form_of_the_command_line_does_not_matter(options, monkeypatch):
    monkeypatch.setenv("RAFTKV_CONTROLLERS", A)
    monkeypatch.setenv("RAFTKV_OUTPUT", "yaml")
    assert options() == options(A)


@pytest.mark.long
@needs_openssl
def test_tls_files(options, tmp_path, monkeypatch):
    files = dict(zip(("tls_cert", "tls_key", "tls_ca"), Authority(tmp_path / "tls").issue("client"), strict=True))
    url = f"raftkv://{A}?" + "&".join(f"{name}={path}" for name, path in files.items())
    context = options(url)[3]
    assert isinstance(context, ssl.SSLContext)
    assert isinstance(options(f"raftkv://{A}?tls_ca={files['tls_ca']}")[3], ssl.SSLContext)
    with pytest.raises(raftkv.BadTls):
        options(url + ".missing")
    assert options(url + ".missing", ssl=context)[3] is context
    for name, value in {**files, "controllers": A}.items():
        monkeypatch.setenv(f"RAFTKV_{name.upper()}", str(value))
    assert isinstance(options()[3], ssl.SSLContext)
    assert options(A)[3] is None


def test_asyncio_client_may_be_awaited():
    async def run(cluster):
        kv = await raftkv.connect_async(cluster.addresses)
        assert await kv.put("k", "v") == 1
        await kv.close()

    with_cluster(run)
