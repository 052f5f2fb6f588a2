"""A real S3 server on loopback, and the environment in which a command uses it."""

import json
import os
import secrets
import subprocess
import urllib.request
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from obstore.exceptions import BaseError
from obstore.store import S3Store

from tests.ports import free_port
from tests.waiting import wait_until

TOOLS = Path(__file__).parents[2] / "build" / "s3" / "bin"
BUCKET = "backups"
KEY, SECRET = "AKIAWRITER", "the/writer+secret"
READ_ONLY = {"AWS_ACCESS_KEY_ID": "AKIAREADER", "AWS_SECRET_ACCESS_KEY": "the/reader+secret"}
NO_SERVICES = {
    "AWS_ENDPOINT_URL": "http://127.0.0.1:9",  # botocore also uses it for SSO
    "AWS_ENDPOINT_URL_STS": "https://127.0.0.1:9",  # obstore ignores the AWS_STS_ENDPOINT that it documents
    "AWS_METADATA_ENDPOINT": "http://127.0.0.1:9",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT": "http://127.0.0.1:9",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": "/nonexistent/file",
    "AWS_SHARED_CREDENTIALS_FILE": "/nonexistent/file",
}
"""Keeps obstore and botocore from their default hosts, and from the developer's profiles."""


class Server:
    def __init__(self, port):
        self.port = port
        self.environment = {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
            "AWS_METADATA_ENDPOINT": f"http://127.0.0.1:{port}",
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_REGION": "us-east-1",
        }

    def objects(self, url, retries=10):
        """Direct access to the objects below a URL, past any proxy.

        When a test cancels a request, SeaweedFS closes an internal connection, and answers unrelated ones with 500.
        """
        config = {name.lower(): value for name, value in self.environment.items()}
        config["aws_endpoint_url_s3"] = self.environment["AWS_ENDPOINT_URL"]  # it overrides any other setting
        prefix = url.removeprefix(f"s3://{BUCKET}/")
        options = {"client_options": {"allow_http": True}, "retry_config": {"max_retries": retries}}
        return S3Store(BUCKET, prefix=prefix, config=config, **options)

    def names(self, url):
        return {meta["path"] for meta in self.objects(url).list().collect()}

    def rclone_copy(self, source, destination):
        self.rclone("copy", source, destination, "--exclude", "bucket.lock")

    def rclone(self, *arguments, umask=-1):
        arguments = [str(each).replace("s3://", ":s3,provider=SeaweedFS,env_auth:") for each in arguments]
        options = ["--config", "", "--s3-endpoint", self.environment["AWS_ENDPOINT_URL"], "--s3-no-check-bucket"]
        environment = {**self.environment, "AWS_EC2_METADATA_DISABLED": "true", "PATH": os.environ["PATH"]}
        subprocess.run([TOOLS / "rclone", *arguments, *options], env=environment, check=True, umask=umask)


def new_url():
    return f"s3://{BUCKET}/{secrets.token_hex(4)}/kv"


def require(program):
    if not program.exists():
        (pytest.fail if os.environ.get("RAFTKV_S3") == "required" else pytest.skip)("run `make bucket-tools` first")


@contextmanager
def seaweedfs(folder):
    require(TOOLS / "weed")
    folder.mkdir(parents=True, exist_ok=True)
    users = [(KEY, SECRET, ["Admin", "Read", "Write", "List"]), (*READ_ONLY.values(), ["Read", "List"])]
    identities = [
        {"name": key, "credentials": [{"accessKey": key, "secretKey": secret}], "actions": actions}
        for key, secret, actions in users
    ]
    (folder / "s3.json").write_text(json.dumps({"identities": identities}))
    (folder / "master.toml").write_text("[master.volume_growth]\ncopy_1 = 1\n")  # more volumes would take 15 s
    parts = ("master", "volume", "filer", "s3")
    ports = {f"{part}.port{kind}": free_port() for part in parts for kind in ("", ".grpc")}
    command = [
        TOOLS / "weed", "server", f"-dir={folder}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.peers=none",
        "-master.telemetry=false", "-master.volumeSizeLimitMB=20000", "-volume.max=20", "-volume.minFreeSpace=100MiB",
        "-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", *(f"-{name}={port}" for name, port in ports.items()),
    ]  # fmt: skip
    server = Server(ports["s3.port"])

    def is_writable():
        assert process.poll() is None, (folder / "log").read_text()
        with suppress(OSError):  # also if the bucket exists
            create = urllib.request.Request(f"http://127.0.0.1:{ports['filer.port']}/buckets/{BUCKET}/", method="POST")
            urllib.request.build_opener(urllib.request.ProxyHandler({})).open(create).close()
        with suppress(OSError, BaseError):
            return server.objects(new_url(), retries=0).put("probe", b"probe")

    with (folder / "log").open("wb") as log, subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as process:
        try:
            wait_until(is_writable, (folder / "log").read_text, pause_s=0.2)
            yield server
        finally:
            process.kill()
            for path in Path("/tmp").glob("seaweedfs-*.sock"):
                if int(path.stem.rpartition("-")[2]) in ports.values():
                    path.unlink()


@pytest.fixture(scope="package")  # an idle server would cost CPU for the rest of the run
def s3_server(tmp_path_factory):
    with seaweedfs(tmp_path_factory.mktemp("seaweedfs")) as server:
        yield server
