"""Where an object store is, and whose credentials sign the requests. obstore reads most variables itself."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

from raftkv.backup.credentials import Credentials
from raftkv.backup.errors import OTHER_STORES, BackupError
from raftkv.backup.variables import ENDPOINTS, ISSUER_ENDPOINTS, KEYS, REGIONS, TOKENS, check, first

if TYPE_CHECKING:
    from obstore.store import S3Config


class Settings(NamedTuple):
    """`endpoint` is "" for Amazon S3. `credentials` is None if the environment has the keys."""

    endpoint: str
    config: S3Config
    credentials: Credentials | None

    @property
    def origin(self) -> str:
        """Where the credentials come from, for messages."""
        return self.credentials.origin if self.credentials else "the environment"


def read_settings() -> Settings:
    """Choose explicit keys, or else a profile, or else a role. This may block. Raise BackupError."""
    check({name: value for name, value in os.environ.items() if name not in ISSUER_ENDPOINTS and name[:4] == "AWS_"})
    _check_endpoint(endpoint := first(ENDPOINTS))
    config: S3Config = {}
    if all(map(os.environ.get, KEYS)):
        if token := first(TOKENS):
            config["session_token"] = token
        return Settings(endpoint, config, None)
    for name in filter(os.environ.get, (*KEYS, *TOKENS)):
        raise BackupError(f"only {name} is set: set both {' and '.join(KEYS)}, or unset it")
    if os.environ.keys() & KEYS and not os.environ.get("AWS_PROFILE"):
        raise BackupError(f"{' or '.join(KEYS)} is empty: set both, or unset both to use the role of the machine")
    credentials = Credentials()
    if credentials.endpoint and not endpoint:
        config["aws_endpoint_url_s3"] = endpoint = credentials.endpoint
        _check_endpoint(endpoint)
    if credentials.region and not first(REGIONS):
        config["region"] = credentials.region
    return Settings(endpoint, config, credentials)


def _check_endpoint(endpoint: str) -> None:
    if (urlsplit(endpoint).hostname or "").endswith(".blob.core.windows.net"):
        raise BackupError(f"{endpoint} doesn't speak S3. {OTHER_STORES}")
