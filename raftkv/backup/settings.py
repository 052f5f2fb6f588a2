"""Where an object store is, and whose credentials sign the requests: from the environment, or from an AWS profile.

obstore reads most variables itself. This module checks them first, because obstore panics on some values and prints
them. It must never let the machine's role replace a profile silently.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

from raftkv.backup.errors import OTHER_STORES, BackupError

if TYPE_CHECKING:
    from obstore.store import S3Config, S3Credential

_KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_SECRETS = (*_KEYS, "AWS_SESSION_TOKEN", "AWS_TOKEN")
_ENDPOINTS = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_ISSUER_ENDPOINTS = ("AWS_METADATA_ENDPOINT", "AWS_ENDPOINT_URL_STS")
"""These are checked only if a role supplies the credentials."""
_REGIONS = ("AWS_REGION", "AWS_DEFAULT_REGION")
_PORT = r"[0-5]?\d{1,4}|6[0-4]\d{3}|65[0-4]\d\d|655[0-2]\d|6553[0-5]"
_VALID = (
    (
        (*_ENDPOINTS, *_ISSUER_ENDPOINTS, "endpoint_url"),
        rf"https?://([\w.-]+|\[[0-9a-f:]+\])(:({_PORT}))?(/[\w.~/-]*)?",
        "a URL like https://HOST:PORT",
    ),
    ((*_REGIONS, "region"), r"[\w-]+", "a region like us-east-1"),
    ((*_SECRETS, "each key"), r"[!-~]*", "ASCII text without spaces or line breaks"),
)
_PROFILE_CACHE = timedelta(minutes=6)
"""How long obstore may keep a profile's credentials. botocore renews them at least ten minutes before they expire."""
_issued: set[str] = set()
"""The secrets that profiles have supplied."""


class Issuer(NamedTuple):
    """A service that obstore asks for a role's credentials. `sign` matches obstore's errors about that request."""

    name: str
    sign: str
    advice: str


INSTANCE = Issuer(
    "the instance metadata service",
    r"/latest/(api/token|meta-data/iam/\S*) in ",
    "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE, or give the machine a role",
)


class Settings(NamedTuple):
    """`endpoint` is "" for Amazon S3. `origin` says in messages where the credentials come from."""

    endpoint: str
    config: S3Config
    origin: str
    issuer: Issuer | None = None
    profile: Profile | None = None


class Profile:
    """A profile of the AWS configuration files, as obstore's credential provider. `problem` is its last failure."""

    def __init__(self, name: str) -> None:
        from botocore.session import Session

        self.name, self.problem = name, ""
        session = Session(profile=name)
        options = session.get_scoped_config()
        service = session.full_config.get("services", {}).get(options.get("services"), {}).get("s3", {})
        self.endpoint: str = service.get("endpoint_url") or options.get("endpoint_url", "")
        self.region: str = options.get("region", "")
        session.set_config_variable("region", _first(_REGIONS) or self.region or "us-east-1")  # as in obstore
        for method in ("ec2-credentials-file", "boto-config", "container-role", "iam-role"):  # not part of a profile
            session.get_component("credential_provider").remove(method)
        self.credentials = session.get_credentials()

    def __call__(self) -> S3Credential:
        try:
            key, secret, token, *_ = self.credentials.get_frozen_credentials()
            _issued.update(filter(None, (key, secret, token)))
            _check({"each key": f"{key}{secret}{token or ''}"})
        except Exception as error:  # botocore passes on the errors of processes, parsers and files
            self.problem = _unusable(self.name, error)
            raise BackupError(self.problem) from None
        self.problem, expiry = "", datetime.now(UTC) + _PROFILE_CACHE
        return {"access_key_id": key, "secret_access_key": secret, "token": token, "expires_at": expiry}


def read_settings(note: Callable[[str], None]) -> Settings:
    """Choose explicit keys, or else AWS_PROFILE, or else the machine's role. Raise BackupError."""
    _check(
        {name: value for name, value in os.environ.items() if name.startswith("AWS_") and name not in _ISSUER_ENDPOINTS}
    )
    keys = [name for name in _KEYS if os.environ.get(name)]
    if len(keys) == 1:
        raise BackupError(f"only {keys[0]} is set: set both {' and '.join(_KEYS)}, or neither")
    name = "" if keys else os.environ.get("AWS_PROFILE", "")
    profile = _load_profile(name, note) if name else None
    endpoint = _first(_ENDPOINTS)
    config: S3Config = {}
    if profile and profile.endpoint and not endpoint:
        config["aws_endpoint_url_s3"] = endpoint = profile.endpoint
    if profile and profile.region and not _first(_REGIONS):
        config["region"] = profile.region
    if (urlsplit(endpoint).hostname or "").endswith(".blob.core.windows.net"):
        raise BackupError(f"{endpoint} doesn't speak S3. {OTHER_STORES}")
    if profile and profile.credentials:
        return Settings(endpoint, config, f"the profile {quoted(name)}", profile=profile)
    if keys:
        return Settings(endpoint, config, "the environment")
    if os.environ.keys() >= set(_KEYS):  # obstore signs with empty keys, too
        return Settings(endpoint, config, f"the empty variable {_KEYS[0]}")
    issuer = _issuer()
    used = "AWS_METADATA_ENDPOINT" if issuer is INSTANCE else "AWS_ENDPOINT_URL_STS"
    _check({used: os.environ[used]} if used in os.environ else {})
    return Settings(endpoint, config, issuer.name, issuer)


def _load_profile(name: str, note: Callable[[str], None]) -> Profile | None:
    """Return the profile, if it exists. Warn if it has no credentials, because the machine's role is used then."""
    profile, reason = None, "it needs the package botocore, which `raftkv[s3]` installs"
    if find_spec("botocore"):
        from botocore.exceptions import ProfileNotFound

        try:
            profile, reason = Profile(name), "that profile has none"
            _check(
                {key: value for key, value in (("endpoint_url", profile.endpoint), ("region", profile.region)) if value}
            )
        except ProfileNotFound:
            reason = "there is no such profile"
        except Exception as error:
            raise BackupError(_unusable(name, error)) from None
    if not (profile and profile.credentials):
        note(f"AWS_PROFILE={quoted(name)} supplies no credentials, because {reason}; asking {_issuer().name} instead")
    return profile


def _unusable(name: str, error: Exception) -> str:
    advice = f": run `aws sso login --profile {quoted(name)}`" if re.search("SSO|Token", type(error).__name__) else ""
    return f"the profile {quoted(name)} (AWS_PROFILE) is not usable: {quoted(str(error))}{advice}"


def _issuer() -> Issuer:
    """Return the service that obstore chooses if it has no keys."""
    if {"AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"} <= os.environ.keys():
        advice = "check AWS_WEB_IDENTITY_TOKEN_FILE, AWS_ROLE_ARN and the role's trust policy"
        return Issuer("the web identity service (STS)", "POST REDACTED|AssumeRoleWithWebIdentity response", advice)
    uri = os.environ.get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
    if not uri and (token_file := os.environ.get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")):
        uri = os.environ.get("AWS_CONTAINER_CREDENTIALS_FULL_URI")
        with suppress(OSError):  # obstore reports that
            if uri and b"\n" in Path(token_file).read_bytes():
                raise BackupError(f"{token_file} (AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE) must have no line break")
    if not uri:
        return INSTANCE
    advice = "check the role of the pod or task, and its trust policy"
    return Issuer("the container's credential agent", f"{re.escape(uri)}/? in ", advice)


def _first(variables: tuple[str, ...]) -> str:
    return next(filter(None, map(os.environ.get, variables)), "")


def _check(values: Mapping[str, str]) -> None:
    for names, pattern, expected in _VALID:
        for name in names:
            if name in values and not re.fullmatch(pattern, values[name], re.ASCII | re.IGNORECASE):
                raise BackupError(f"{name} must be {expected}: correct it, or unset it")


def quoted(text: str) -> str:
    """Return the first line of a foreign text, without credentials, and with control characters escaped."""
    for secret in sorted(filter(None, [*map(os.environ.get, _SECRETS), *_issued]), key=len, reverse=True):
        text = text.replace(secret, "…")
    # Only obstore knows a role's credentials. Its tokens are long, and a signature follows its key.
    text = re.sub(r"[\w+/=.-]{120,}|(?:Credential|Signature)=\S+|(?<=://)[^/\s]+(?=@)", "…", text)
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text.strip().partition("\n")[0][:400])
