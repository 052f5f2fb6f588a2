"""The AWS_* environment variables: which values are valid, and which must never appear in a message.

obstore panics on some values and prints them, so they are checked before it reads them.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping

from raftkv.backup.errors import BackupError

KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
TOKENS = ("AWS_SESSION_TOKEN", "AWS_TOKEN", "AWS_SECURITY_TOKEN")
ENDPOINTS = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
ISSUER_ENDPOINTS = ("AWS_EC2_METADATA_SERVICE_ENDPOINT", "AWS_METADATA_ENDPOINT", "AWS_ENDPOINT_URL_STS")
"""These are checked only if no keys are set."""
REGIONS = ("AWS_REGION", "AWS_DEFAULT_REGION")
_SECRETS = (*KEYS, *TOKENS)
_PORT = r"[0-5]?\d{1,4}|6[0-4]\d{3}|65[0-4]\d\d|655[0-2]\d|6553[0-5]"
_VALID = (
    (
        (*ENDPOINTS, *ISSUER_ENDPOINTS, "endpoint_url"),
        rf"https?://([\w.-]+|\[[0-9a-f:]+\])(:({_PORT}))?(/[\w.~/-]*)?",
        "a URL like https://HOST:PORT",
    ),
    ((*REGIONS, "region"), r"[\w-]+", "a region like us-east-1"),
    ((*_SECRETS, "each key"), r"[!-~]*", "ASCII text without spaces or line breaks"),
)
issued: set[str] = set()
"""The secrets that profiles and roles have supplied."""


def first(variables: tuple[str, ...]) -> str:
    return next(filter(None, map(os.environ.get, variables)), "")


def check(values: Mapping[str, str]) -> None:
    for names, pattern, expected in _VALID:
        for name in names:
            if name in values and not re.fullmatch(pattern, values[name], re.ASCII | re.IGNORECASE):
                raise BackupError(f"{name} must be {expected}: correct it, or unset it")


def quoted(text: str) -> str:
    """Return the first line of a foreign text, without credentials, and with control characters escaped."""
    secrets = [*map(os.environ.get, (*_SECRETS, "AWS_CONTAINER_AUTHORIZATION_TOKEN")), *issued]
    for secret in sorted(filter(None, secrets), key=len, reverse=True):
        text = text.replace(secret, "…")
    # A token that a file supplies is long, and a signature follows its key.
    text = re.sub(r"[\w+/=.-]{120,}|(?:Credential|Signature)=\S+|(?<=://)[^/\s]+(?=@)", "…", text)
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text.strip().partition("\n")[0][:400])
