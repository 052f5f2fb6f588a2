"""AWS_PROFILE selects the identity, unless there are explicit keys. The machine's role never replaces it."""

import hashlib
import json
import os
import subprocess
import sys

import pytest

from raftkv.backup.errors import BackupError
from raftkv.backup.settings import read_settings
from tests.buckets.mocks import PROFILE_KEYS, notes_of_listing
from tests.buckets.proxy import Reply, error
from tests.cli.clusters import BIN, run
from tests.system.backup_commands import interrupt
from tests.waiting import wait_until

ROLE = f"role_arn = arn:aws:iam::123456789012:role/backup\nsource_profile = base\n[profile base]\n{PROFILE_KEYS}"
SSO = "sso_start_url = https://127.0.0.1:9\nsso_region = us-east-1\nsso_account_id = 123456789012\nsso_role_name = r\n"

pytestmark = pytest.mark.usefixtures("signers")


@pytest.fixture
def configure(tmp_path):
    return lambda text: (tmp_path / "config").write_text(f"[profile offsite]\n{text}")


def test_the_command_signs_with_the_credentials_file(signers, configure, tmp_path):
    (tmp_path / "credentials").write_text(f"[offsite]\n{PROFILE_KEYS}")
    configure("region = eu-west-1")
    ran = run("raftkv-ctl", "backups", "s3://backups/kv")
    assert (ran.code, ran.err.count("\n"), signers) == (0, 1, {("AKIAPROFILE", "eu-west-1")})


def test_explicit_keys_come_first(signers, configure, monkeypatch):
    configure(f"{PROFILE_KEYS}region = eu-west-1")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "AKIAEXPLICIT")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "explicit/secret")
    assert (notes_of_listing(), signers) == ([], {("AKIAEXPLICIT", "us-east-1")})


def test_the_default_profile_does_not_replace_the_role(signers, tmp_path, monkeypatch):
    (tmp_path / "credentials").write_text(f"[default]\n{PROFILE_KEYS}")
    monkeypatch.delenv("AWS_PROFILE")
    assert (notes_of_listing(), signers) == ([], {("ASIAMACHINE", "us-east-1")})


@pytest.mark.parametrize("variable", ["AWS_PROFILE", "AWS_DEFAULT_PROFILE"])
def test_nothing_replaces_a_profile(signers, configure, tmp_path, monkeypatch, variable):
    (tmp_path / "credentials").write_text(f"[default]\n{PROFILE_KEYS}")
    configure("output = json")
    monkeypatch.delenv("AWS_PROFILE")
    for name, pattern in (("ofsite", "not be found: correct"), ("offsite", "has no credentials"), ("", "is empty")):
        monkeypatch.setenv(variable, name)
        with pytest.raises(BackupError, match=f"{variable}.* {pattern}"):
            notes_of_listing()
    monkeypatch.setenv(variable, "default")
    assert (notes_of_listing(), signers) == ([], {("AKIAPROFILE", "us-east-1")})
    monkeypatch.setitem(sys.modules, "botocore", None)
    with pytest.raises(BackupError, match="needs the package botocore"):
        notes_of_listing()


@pytest.mark.parametrize("lines", ["endpoint_url = {}", "services = own\n[services own]\ns3 =\n  endpoint_url = {}"])
def test_the_environment_overrides_the_endpoint_and_region_of_a_profile(signers, configure, serve, monkeypatch, lines):
    endpoint = serve(error(400, "OfTheProfile"))
    configure(f"{PROFILE_KEYS}region = eu-west-1\n{lines.format(endpoint)}")
    monkeypatch.setenv("AWS_REGION", "eu-north-1")
    assert (notes_of_listing(), signers) == ([], {("AKIAPROFILE", "eu-north-1")})
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    assert read_settings().config == {"aws_endpoint_url_s3": endpoint}  # before any request
    with pytest.raises(BackupError, match=f"at {endpoint}: the store replied 400 OfTheProfile"):
        notes_of_listing()


def test_a_process_supplies_the_credentials(signers, configure, tmp_path):
    (tmp_path / "keys").write_text(json.dumps({"Version": 1, "AccessKeyId": "AKIAPROCESS", "SecretAccessKey": "s/s"}))
    configure(f"credential_process = cat {tmp_path / 'keys'}")
    assert (notes_of_listing(), signers) == ([], {("AKIAPROCESS", "us-east-1")})


def test_ctrl_c_does_not_wait_for_a_credential_process(configure, tmp_path):
    configure(f"credential_process = sh -c 'touch {tmp_path / 'started'}; cat'")
    reader, writer = os.pipe()  # the process hangs until this is closed
    with open(reader) as stdin, open(writer, "w"):
        arguments = [BIN / "raftkv-ctl", "backups", "s3://backups/kv"]
        command = subprocess.Popen(arguments, stdin=stdin, stderr=subprocess.PIPE, text=True)
        wait_until((tmp_path / "started").exists)
        assert "interrupted" in interrupt(command)


def test_a_role_is_assumed(signers, configure, serve, monkeypatch):
    reply = b"""<AssumeRoleResponse><AssumeRoleResult><Credentials><AccessKeyId>ASIAASSUMED</AccessKeyId>
        <SecretAccessKey>s/s</SecretAccessKey><SessionToken>t/t</SessionToken>
        <Expiration>2099-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleResult></AssumeRoleResponse>"""
    configure(ROLE)
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", serve(Reply(200, reply)))
    assert (notes_of_listing(), signers) == ([], {("ASIAASSUMED", "us-east-1")})


@pytest.mark.long
def test_a_login_with_sso_is_used(signers, configure, serve, tmp_path, monkeypatch):
    role = {"accessKeyId": "ASIASSO", "secretAccessKey": "s/s", "sessionToken": "t/t", "expiration": 4 * 10**12}
    configure(SSO)
    monkeypatch.setenv("AWS_ENDPOINT_URL_SSO", serve(Reply(200, json.dumps({"roleCredentials": role}).encode())))
    ran = run("raftkv-ctl", "backups", "s3://backups/kv")  # botocore reads HOME when it is imported
    assert (ran.code, ran.err.count("\n")) == (1, 1) and "run `aws sso login --profile offsite`" in ran.err, ran
    (cache := tmp_path / ".aws" / "sso" / "cache").mkdir(parents=True)
    login = json.dumps({"accessToken": "login", "expiresAt": "2099-01-01T00:00:00Z"})
    (cache / f"{hashlib.sha1(b'https://127.0.0.1:9').hexdigest()}.json").write_text(login)
    assert (run("raftkv-ctl", "backups", "s3://backups/kv").code, signers) == (0, {("ASIASSO", "us-east-1")})


@pytest.mark.parametrize(
    ("lines", "pattern"),
    [
        (ROLE, "AccessDenied.*AssumeRole.*no trust"),
        ("aws_access_key_id = AKIAPROFILE", "missing: aws_secret_access_key"),
        ("credential_process = false", "custom-process"),
        ("credential_process = /nonexistent/program", "No such file"),
        (f"{PROFILE_KEYS}  profile/secret", "must be ASCII text without spaces"),
        (f"{PROFILE_KEYS}endpoint_url = 127.0.0.1:9", "endpoint_url must be a URL"),
        ("profile/secret", "Unable to parse config file"),
    ],
    ids=range(7),
)
def test_a_broken_profile_fails_without_using_the_role(signers, configure, serve, monkeypatch, lines, pattern):
    refusal = b"<ErrorResponse>%s</ErrorResponse>" % error(403, "AccessDenied", "no trust").body
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", serve(Reply(403, refusal)))
    configure(lines)
    with pytest.raises(BackupError, match=rf"the profile offsite \(AWS_PROFILE\) is not usable: .*{pattern}") as caught:
        notes_of_listing()
    assert not signers and "profile/secret" not in str(caught.value)


def test_the_keys_of_a_profile_are_not_quoted(configure, serve, monkeypatch):
    configure(PROFILE_KEYS)
    monkeypatch.setenv("AWS_ENDPOINT_URL", serve(error(403, "InvalidAccessKeyId", "AKIAPROFILE profile/secret")))
    with pytest.raises(
        BackupError, match=r"key from the profile offsite \(AWS_PROFILE\) \(403 InvalidAccessKeyId … …\)"
    ):
        notes_of_listing()
