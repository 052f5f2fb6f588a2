"""Backup, retention and restore on MinIO, in a bucket with versioning and Object Lock, under the manual's policy."""

import json
import random
import re
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from botocore.exceptions import BotoCoreError, ClientError
from botocore.session import Session

from tests.buckets.server import BUCKET, KEY, SECRET, require
from tests.ports import free_port
from tests.system.backup_commands import ctl, stored
from tests.system.cluster import Cluster, running
from tests.waiting import wait_until

ROOT = Path(__file__).parents[2]
MINIO = ROOT / "build" / "minio" / "bin" / "minio"
URL = f"s3://{BUCKET}/kv"


@pytest.fixture
def client_of(tmp_path, monkeypatch, trap):
    """Start MinIO with a locked bucket. Yield a function that returns its administrator's client for a service."""
    require(MINIO)
    address, log_path = f"127.0.0.1:{free_port()}", tmp_path / "minio.log"
    environment = {
        "HOME": str(tmp_path),
        "MINIO_ROOT_USER": KEY,
        "MINIO_ROOT_PASSWORD": SECRET,
        **dict.fromkeys(("MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"), "off"),
        **dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY"), f"http://127.0.0.1:{trap.server_port}"),
    }
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://{address}")
    session = Session()
    session.set_credentials(KEY, SECRET)

    def client_of(service):
        return session.create_client(service, "us-east-1", endpoint_url=f"http://{address}")

    def is_up():
        assert process.poll() is None, log_path.read_text()
        with suppress(BotoCoreError, ClientError):
            return s3.list_buckets()

    command = [MINIO, "server", "--quiet", "--address", address, tmp_path / "minio"]
    with log_path.open("wb") as log, subprocess.Popen(command, env=environment, stdout=log, stderr=log) as process:
        try:
            s3 = client_of("s3")
            wait_until(is_up, log_path.read_text, pause_s=0.1)
            s3.create_bucket(Bucket=BUCKET, ObjectLockEnabledForBucket=True)
            lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
            s3.put_object_lock_configuration(Bucket=BUCKET, ObjectLockConfiguration=lock)
            yield client_of
        finally:
            process.kill()


def test_a_locked_bucket_with_the_policy_of_the_manual(client_of, tmp_path, monkeypatch):
    page = (ROOT / "docs/operating/backup.md").read_text()
    (policy,) = re.findall(r'```json\n(\{\s*"Version".*?)```', page, re.DOTALL)
    role = {"RoleArn": "arn:minio:iam:::role/unused", "RoleSessionName": "backup", "Policy": policy}
    keys = client_of("sts").assume_role(**role)["Credentials"]  # they have only the permissions of the policy
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", keys["AccessKeyId"])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", keys["SecretAccessKey"])
    monkeypatch.setenv("AWS_SESSION_TOKEN", keys["SessionToken"])
    pairs = {b"user:%d" % n: random.Random(n).randbytes(500_000) for n in range(12)}  # for a multipart upload

    def result(*words):
        ran = ctl(cluster, *words, "-o", "json")
        assert (ran.code, ran.err) == (0, ""), ran
        return json.loads(ran.out)

    with running(Cluster(tmp_path / "kv", groups=1, replicas=1, controllers=1)) as cluster, cluster.client() as kv:
        result("backup", URL)
        # Atomically, because a flush between two puts would leave tables that are too small for a multipart upload.
        kv.run_transaction(lambda txn: [txn.put(key, value) for key, value in pairs.items()])
        assert result("backup", URL, "--keep", 1)["removed"] == 1
        for key in pairs:
            kv.delete(key)
        result("restore", URL, "--only", "user:")
        assert stored(cluster, b"user:") == pairs
        assert "access is denied" in ctl(cluster, "backup", f"s3://{BUCKET}/other").err

    s3 = client_of("s3")
    listing = s3.list_object_versions(Bucket=BUCKET)
    assert "kv/backup-000001.json" in {marker["Key"] for marker in listing["DeleteMarkers"]}
    assert any("-" in version["ETag"] for version in listing["Versions"])
    (expired,) = [version for version in listing["Versions"] if version["Key"] == "kv/backup-000001.json"]
    with pytest.raises(ClientError, match="WORM"):
        s3.delete_object(Bucket=BUCKET, Key=expired["Key"], VersionId=expired["VersionId"])
