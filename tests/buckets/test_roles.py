"""Each kind of role signs the requests, and no other identity replaces one that fails. Every service is a mock."""

import itertools
import json
import re

import pytest

from raftkv.backup.errors import BackupError
from tests.buckets.mocks import PAGE, PROFILE_KEYS, ROLE, empty_store, machine_role, notes_of_listing, self_signed
from tests.buckets.proxy import Reply, error

TOKEN = "eyJ" + "secret." * 30
ARN = "arn:aws:iam::123456789012:role/backup"
ASSUMED = b"""<Response><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>ASIAWEB</AccessKeyId>
    <SecretAccessKey>s/s</SecretAccessKey><SessionToken>t/t</SessionToken>
    <Expiration>2099-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResult></Response>"""


@pytest.fixture
def listing(signers, tmp_path, monkeypatch):
    """List with these variables. Return the key that has signed, or the error. The machine has a default profile."""
    monkeypatch.delenv("AWS_PROFILE")
    monkeypatch.setattr("botocore.utils.ContainerMetadataFetcher.SLEEP_TIME", 0)
    (tmp_path / "credentials").write_text(f"[default]\n{PROFILE_KEYS}")
    (tmp_path / "token").write_text(TOKEN)

    def listing(**variables):
        for name, value in variables.items():
            monkeypatch.setenv(name, str(value))
        signers.clear()
        try:
            notes_of_listing()
        except BackupError as failure:
            assert not signers and "\n" not in str(failure) and TOKEN not in str(failure)
            return str(failure)
        ((key, _),) = signers
        return key

    return listing


@pytest.mark.parametrize("name", ["AWS_EC2_METADATA_SERVICE_ENDPOINT", "AWS_METADATA_ENDPOINT"])
def test_a_busy_metadata_service_is_asked_again(listing, serve, monkeypatch, name):
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", "http://127.0.0.1:9")
    monkeypatch.delenv("AWS_EC2_METADATA_SERVICE_ENDPOINT")
    counter = itertools.count()
    assert listing(**{name: serve(lambda it: Reply(429) if next(counter) < 1 else machine_role(it))}) == "ASIAMACHINE"
    assert f"{name} must be a URL" in listing(**{name: "127.0.0.1:9"})


@pytest.mark.long
def test_a_machine_without_a_role(listing, serve):
    assert "metadata service has no credentials: set AWS_ACCESS_KEY_ID" in listing(AWS_EC2_METADATA_DISABLED="true")
    for url in ("http://127.0.0.1:9", serve(Reply(404)), serve(Reply(200, b"hello")), serve(Reply(200, PAGE))):
        said = listing(AWS_EC2_METADATA_DISABLED="false", AWS_EC2_METADATA_SERVICE_ENDPOINT=url)
        assert re.match("the instance metadata service .*: set AWS_ACCESS_KEY_ID.*`default`", said)


@pytest.mark.long
def test_the_agent_of_a_container(listing, serve, tmp_path):
    def agent(request):
        if request.headers.get("authorization") != TOKEN:
            return Reply(400, f"no trust in {TOKEN}".encode())
        return Reply(200, json.dumps({**ROLE, "AccessKeyId": "ASIAAGENT", "Token": "t/t"}).encode())

    assert re.search("agent is not usable: .*no trust in …", listing(AWS_CONTAINER_CREDENTIALS_FULL_URI=serve(agent)))
    assert listing(AWS_CONTAINER_AUTHORIZATION_TOKEN=TOKEN) == "ASIAAGENT"
    assert "No such file" in listing(AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE=tmp_path / "missing")
    assert listing(AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE=tmp_path / "token") == "ASIAAGENT"
    assert "check that it is running" in listing(AWS_CONTAINER_CREDENTIALS_FULL_URI="http://127.0.0.1:9")


@pytest.mark.long
def test_a_web_identity(listing, serve, tmp_path):
    certificate = self_signed(tmp_path / "sts")
    refusal = Reply(403, b"<ErrorResponse>%s</ErrorResponse>" % error(403, "AccessDenied", "no trust").body)
    assert "needs both" in listing(AWS_ROLE_ARN=ARN, SSL_CERT_FILE=certificate)
    assert "No such file" in listing(AWS_WEB_IDENTITY_TOKEN_FILE=tmp_path / "missing")
    said = listing(AWS_WEB_IDENTITY_TOKEN_FILE=tmp_path / "token", AWS_ENDPOINT_URL_STS=serve(refusal, certificate))
    assert re.search(r"\(STS\) is not usable: .*no trust: check .*trust policy", said)
    assert listing(AWS_ENDPOINT_URL_STS=serve(Reply(200, ASSUMED), certificate)) == "ASIAWEB"


def test_the_key_files_of_older_tools(listing, tmp_path):
    (tmp_path / "boto").write_text(f"[Credentials]\n{PROFILE_KEYS}")
    (tmp_path / "ec2").write_text("AWSAccessKeyId=AKIAFILE\nAWSSecretKey=file/secret\n")
    assert listing(BOTO_CONFIG=tmp_path / "boto") == "AKIAPROFILE"
    assert listing(AWS_CREDENTIAL_FILE=tmp_path / "ec2") == "AKIAFILE"


def test_incomplete_keys_are_not_mistaken_for_a_role(listing):
    assert "is empty" in listing(AWS_ACCESS_KEY_ID="", AWS_SECRET_ACCESS_KEY="")
    assert "only AWS_SESSION_TOKEN is set" in listing(AWS_SESSION_TOKEN="t/t")


@pytest.mark.parametrize("name", ["AWS_SESSION_TOKEN", "AWS_SECURITY_TOKEN"])
def test_temporary_keys_are_sent_with_their_token(serve, monkeypatch, name):
    tokens = set()
    store = serve(lambda request: tokens.add(request.headers["x-amz-security-token"]) or empty_store(request))
    variables = {"AWS_ACCESS_KEY_ID": "ASIA", "AWS_SECRET_ACCESS_KEY": "s/s", name: "t/t", "AWS_ENDPOINT_URL": store}
    for variable, value in variables.items():
        monkeypatch.setenv(variable, value)
    assert (notes_of_listing(), tokens) == ([], {"t/t"})
