"""Servers on loopback that stand in for a store, a proxy, or a service that issues credentials."""

import asyncio
import ipaddress
import json
import ssl
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.buckets.backups import bucket_at
from tests.buckets.proxy import Reply, error, proxy_of
from tests.buckets.server import Server

PAGE = b"<!DOCTYPE html>\n<html><head><title>Console</title></head><body><div>Sign in</div></body></html>"


PROFILE_KEYS = "aws_access_key_id = AKIAPROFILE\naws_secret_access_key = profile/secret\n"
ROLE = {"AccessKeyId": "ASIAMACHINE", "SecretAccessKey": "machine/secret", "Expiration": "2099-01-01T00:00:00Z"}


def notes_of_listing():
    """List the backups as the environment says, and return the notes to the user."""
    notes = []
    asyncio.run(bucket_at("s3://backups/kv", notes.append).read_catalog())
    return notes


def machine_role(request):
    is_role = request.path.endswith("/role")
    return Reply(200, json.dumps({**ROLE, "Token": "token"}).encode() if is_role else b"role")


def empty_store(request):
    return Reply(200, b"<ListBucketResult></ListBucketResult>") if request.is_listing else error(404, "NoSuchKey")


@contextmanager
def serving(rule, certificate=None):
    """Yield the URL of a server that answers with `rule(request)`."""
    context = None
    if certificate:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate)
    with proxy_of(Server(9), context) as server:
        server.rule = rule
        yield f"{'https' if certificate else 'http'}://127.0.0.1:{server.server_port}"


def self_signed(path, address="127.0.0.1", days_left=30):
    """Write a key and its certificate to one file, and return its name."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, path.name)])
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now - timedelta(60), now + timedelta(days_left))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(address))]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem, plain = serialization.Encoding.PEM, serialization.NoEncryption()
    path.write_bytes(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain) + certificate.public_bytes(pem))
    return str(path)
