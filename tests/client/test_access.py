"""Which credentials and TLS files a client uses: precedence, password files and the secure local cluster."""

import json
import os

import pytest

import raftkv
from raftkv.client import access
from raftkv.client.access import Access
from raftkv.client.settings import STATE_FILE, STATE_FORMAT, BadSettings
from raftkv.protocol import credentials
from tests.protocol.certificates import Authority, needs_openssl

A, B, ELSEWHERE = "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"
"""Nothing is sent to these: a client connects only for its first request."""
SECRET = "rkv_" + "5e" * 32


@pytest.fixture(autouse=True)
def no_variables(monkeypatch, tmp_path):
    for name in [name for name in os.environ if name.startswith("RAFTKV_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("RAFTKV_DATA_DIR", str(tmp_path))


def login(*arguments, **keywords):
    found = raftkv.connect_async(*arguments, **keywords)._cluster.pool.credentials
    return (found.user, found.secret.decode()) if isinstance(found, credentials.Password) else found


def from_file(path):
    return login(f"raftkv://ann@{A}?password_file={path}")[1]


def test_the_constants_equal_their_originals():
    assert (access.DEFAULT_USER, access.SECRET_PREFIX) == (credentials.DEFAULT_USER, credentials.SECRET_PREFIX)


@pytest.mark.parametrize(
    ("given", "variables", "file", "expected"),
    [
        ({}, {}, {}, {}),
        ({}, {"password": "p"}, {}, {"user": "default", "password": "p"}),
        ({"user": "a"}, {"password": "p"}, {"password_file": "f"}, {"user": "a", "password": "p"}),
        ({"password_file": "f"}, {"user": "a", "password": "p"}, {}, {"user": "a", "password_file": "f"}),
        ({"user": "a"}, {}, {"user": "b", "password_file": "f"}, {"user": "a"}),
        ({"user": "a"}, {}, {"user": "a", "password_file": "f"}, {"user": "a", "password_file": "f"}),
        ({"cluster_key": "k"}, {"user": "a", "password": "p"}, {}, {"cluster_key": "k"}),
        ({}, {"cluster_key": "k"}, {"user": "a"}, {"user": "a"}),
        ({}, {"cluster_key": "k"}, {"cluster_key": "l"}, {"cluster_key": "k"}),
    ],
)
def test_precedence(given, variables, file, expected):
    found = Access([A], [given], [variables, file])
    assert {name: value for name, value in vars(found).items() if value and name != "tls"} == expected


@pytest.mark.parametrize("name", ["user", "password", "password_file", "cluster_key", "tls_cert", "tls_key", "tls_ca"])
def test_empty_setting_does_not_fall_back_to_another_user_or_to_no_tls(name, monkeypatch):
    with pytest.raises(BadSettings, match=f"the value for {name} is empty"):
        Access([A], [{name: ""}], [{"user": "root", "password_file": "f"}])
    Access([A], [{name: "overrides"}], [{name: ""}])
    monkeypatch.setenv("RAFTKV_CONTROLLERS", A)
    monkeypatch.setenv(f"RAFTKV_{name.upper()}", "")
    with pytest.raises(raftkv.BadRequest, match=f"RAFTKV_{name.upper()} is empty; give it a value, or unset it"):
        login()


def test_contradictions_are_errors():
    with pytest.raises(BadSettings, match="either a user or the cluster key"):
        Access([A], [{"user": "a", "cluster_key": "k"}], [])
    with pytest.raises(BadSettings, match="both a password and a password file"):
        Access([A], [], [{"password": "p", "password_file": "f"}])
    with pytest.raises(raftkv.BadRequest, match="must be a string, not bytes"):
        login(A, password=b"p")


def test_urls_and_arguments(tmp_path):
    assert login(f"raftkv://zo%C3%AB%3A:a%40b+c:d@{A},{B}/?timeout=1") == ("zoë:", "a@b+c:d")
    assert login(f"raftkv://:{SECRET}@{A}") == login(A, password=SECRET + "\r\n") == ("default", SECRET)
    assert login(f"raftkv://ann:old@{A}", password="new") == ("ann", "new")
    (tmp_path / "key").write_text(SECRET)
    for key in (tmp_path / "key", str(tmp_path / "key"), raftkv.ClusterKey.load(tmp_path / "key")):
        assert login(f"raftkv://ann:old@{A}", cluster_key=key).keys == (SECRET.encode(),)


def test_settings_apply_only_without_a_target(tmp_path, monkeypatch):
    (tmp_path / "ann.secret").write_text(SECRET)
    (tmp_path / "config.toml").write_text(f'controllers = "{A}"\nuser = "ann"\npassword_file = "ann.secret"')
    monkeypatch.setenv("RAFTKV_CONFIG", str(tmp_path / "config.toml"))
    assert login() == ("ann", SECRET)
    monkeypatch.setenv("RAFTKV_PASSWORD", "other")
    assert login() == ("ann", "other")
    assert login(A) is None
    (tmp_path / "config.toml").write_text(f'password = "{SECRET}"')
    with pytest.raises(raftkv.BadRequest, match=r"unknown key password;.* password_file") as raised:
        login()
    assert SECRET not in str(raised.value)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("form", ["{}", "{}\n", "{}\r\n", "{}\r", "\n {} \t\n\n", "{}\xa0"])
def test_password_files_as_editors_save_them(tmp_path, encoding, form):
    (tmp_path / "f").write_bytes(form.format(SECRET).encode(encoding))
    assert from_file(tmp_path / "f") == SECRET


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"", "it is empty"),
        (b"\xef\xbb\xbf\r\n", "it is empty"),
        (f"ann\n{SECRET}\n".encode(), "it has 2 lines"),
        (f'"{SECRET}"'.encode(), "other characters around the secret"),
        (f"RAFTKV_PASSWORD={SECRET}".encode(), "other characters around the secret"),
        (SECRET.encode("utf-16-le"), "not a UTF-8 text file"),
        (b"\xe9" + SECRET.encode(), "not a UTF-8 text file"),
        (SECRET.encode() * 100, "larger than 4096 bytes"),
        (None, "No such file"),
        ("directory", "Is a directory"),
    ],
    ids=range(10),
)
def test_a_bad_password_file_is_explained_and_not_quoted(tmp_path, content, cause):
    path = tmp_path / "f"
    if content == "directory":
        path.mkdir()
    elif content is not None:
        path.write_bytes(content)
    with pytest.raises(raftkv.BadRequest, match=f"password file {path}: .*{cause}") as raised:
        from_file(path)
    assert "5e5e" not in str(raised.value)


def test_a_password_file_may_be_a_pipe():
    read, write = os.pipe()
    with open(read), open(write, "w") as pipe:
        pipe.write(SECRET + "\n")
        pipe.close()
        assert from_file(f"/dev/fd/{read}") == SECRET


@pytest.mark.long
@needs_openssl
def test_the_local_admins_secret_goes_only_to_the_local_cluster(tmp_path, monkeypatch):
    processes = [{"role": "controller", "addr": A}, {"role": "controller", "addr": B}]
    (tmp_path / STATE_FILE).write_text(json.dumps({"format": STATE_FORMAT, "processes": processes}))
    assert login() is None
    secure = tmp_path / "secure"
    os.rename(Authority(secure).issue("client")[2], secure / "ca.pem")  # noqa: PTH104
    (secure / "admin.secret").write_text(SECRET + "\n")
    assert login() == login(B) == login([B, A], user="admin") == ("admin", SECRET)
    assert raftkv.connect_async()._cluster.pool.ssl is not None
    assert Access([A], [{"tls_ca": "mine"}], []).tls == (None, None, "mine")
    for target in (ELSEWHERE, [A, ELSEWHERE]):
        pool = raftkv.connect_async(target)._cluster.pool
        assert (pool.credentials, pool.ssl) == (None, None)
    with pytest.raises(raftkv.BadRequest, match="has no password"):
        login(user="ann")
    monkeypatch.setenv("RAFTKV_PASSWORD", "p")
    assert login() == ("default", "p")
    monkeypatch.setenv("RAFTKV_USER", "ann")
    assert login() == login(A) == ("ann", "p")
