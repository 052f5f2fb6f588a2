"""The credentials of an AWS profile, or of the role of the pod, container or machine, through botocore.

The environment selects exactly one source. If that has no credentials, the command fails: another source would sign
with another identity. So a profile never falls back to a role, and a role never to the default profile.
"""

from __future__ import annotations

import os
import re
from datetime import UTC, datetime, timedelta
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, NamedTuple

from raftkv.backup.errors import BackupError
from raftkv.backup.variables import ISSUER_ENDPOINTS, KEYS, REGIONS, check, first, issued, quoted

if TYPE_CHECKING:
    from obstore.store import S3Credential

_PROFILES = ("AWS_PROFILE", "AWS_DEFAULT_PROFILE")
_WEB_IDENTITY = ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN")
_AGENTS = ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "AWS_CONTAINER_CREDENTIALS_FULL_URI")
_METADATA_ENDPOINTS = ("AWS_EC2_METADATA_SERVICE_ENDPOINT", "AWS_METADATA_ENDPOINT")
_NOT_OF_PROFILES = ("env", "ec2-credentials-file", "boto-config", "container-role", "iam-role")
_METADATA_ATTEMPTS = 2
_CACHE = timedelta(minutes=6)
"""How long obstore may keep credentials. botocore renews them at least ten minutes before they expire."""


class _Source(NamedTuple):
    """`methods` are botocore's names of the providers that may be asked. A profile has all of its own instead."""

    name: str
    advice: str
    methods: tuple[str, ...] = ()
    profile: str = ""


class Credentials:
    """obstore's credential provider. The constructor blocks until it has credentials, or raises BackupError.

    `problem` is the last failure to renew them. `endpoint` and `region` are those of the profile, if any.
    """

    def __init__(self) -> None:
        self._source = source = _source()
        self.origin, self.problem, self.endpoint, self.region = source.name, "", "", ""
        if not find_spec("botocore"):
            raise BackupError(f"{source.name} needs the package botocore: install `raftkv[s3]`, or set {KEYS[0]}")
        check({name: os.environ[name] for name in ISSUER_ENDPOINTS if name in os.environ})
        try:
            self._credentials = self._load()
        except Exception as error:  # botocore passes on the errors of processes, parsers and files
            raise BackupError(self._failure(error)) from None
        if self._credentials is None:
            raise BackupError(f"{source.name} has no credentials: {source.advice}")
        self()

    def _load(self) -> Any:
        from botocore.session import Session

        source = self._source
        session = Session(profile=source.profile or None)
        if source.profile:
            options = session.get_scoped_config()
            service = session.full_config.get("services", {}).get(options.get("services"), {}).get("s3", {})
            self.endpoint = service.get("endpoint_url") or options.get("endpoint_url", "")
            self.region = options.get("region", "")
            check({name: value for name, value in (("endpoint_url", self.endpoint), ("region", self.region)) if value})
        else:
            session.set_config_variable("config_file", os.devnull)
            session.set_config_variable("credentials_file", os.devnull)
            session.set_config_variable("ca_bundle", first(("AWS_CA_BUNDLE", "SSL_CERT_FILE")) or None)
        session.set_config_variable("region", first(REGIONS) or self.region or "us-east-1")  # as in obstore
        if endpoint := first(_METADATA_ENDPOINTS):
            session.set_config_variable("ec2_metadata_service_endpoint", endpoint)
        attempts = max(_METADATA_ATTEMPTS, session.get_config_variable("metadata_service_num_attempts"))
        session.set_config_variable("metadata_service_num_attempts", attempts)
        resolver = session.get_component("credential_provider")
        for method in [provider.METHOD for provider in resolver.providers]:
            if method in _NOT_OF_PROFILES if source.profile else method not in source.methods:
                resolver.remove(method)
        return session.get_credentials()

    def __call__(self) -> S3Credential:
        try:
            key, secret, token, *_ = self._credentials.get_frozen_credentials()
            issued.update(filter(None, (key, secret, token)))
            check({"each key": f"{key}{secret}{token or ''}"})
        except Exception as error:
            self.problem = self._failure(error)
            raise BackupError(self.problem) from None
        self.problem, expiry = "", datetime.now(UTC) + _CACHE
        return {"access_key_id": key, "secret_access_key": secret, "token": token, "expires_at": expiry}

    def _failure(self, error: Exception) -> str:
        source = self._source
        advice = source.advice if not source.profile else ""
        if source.profile and re.search("SSO|Token", type(error).__name__):
            advice = f"run `aws sso login --profile {quoted(source.profile)}`"
        elif type(error).__name__ == "ProfileNotFound":
            advice = "correct its name, which `aws configure list-profiles` shows"
        return ": ".join(filter(None, (f"{source.name} is not usable", quoted(str(error)), advice)))


def _source() -> _Source:
    """Return the first source that the environment names. Raise BackupError if it names one only in part."""
    if variable := next((name for name in _PROFILES if name in os.environ), ""):
        if not (profile := os.environ[variable]):
            raise BackupError(f"{variable} is empty: name a profile, or unset it to use the role of the machine")
        advice = f"add them, or unset {variable} to use the role of the machine"
        return _Source(f"the profile {quoted(profile)} ({variable})", advice, profile=profile)
    if os.environ.keys() & _WEB_IDENTITY:
        if not all(map(os.environ.get, _WEB_IDENTITY)):
            raise BackupError(f"a web identity needs both {' and '.join(_WEB_IDENTITY)}: set both, or neither")
        advice = f"check {', '.join(_WEB_IDENTITY)} and the role's trust policy"
        return _Source("the web identity service (STS)", advice, ("assume-role-with-web-identity",))
    if os.environ.keys() & _AGENTS:
        advice = "check that it is running, the role of the pod or task, and its trust policy"
        return _Source("the container's credential agent", advice, ("container-role",))
    if "AWS_CREDENTIAL_FILE" in os.environ:
        return _Source("AWS_CREDENTIAL_FILE", "check that file", ("ec2-credentials-file",))
    advice = f"set {' and '.join(KEYS)}, or AWS_PROFILE (also for the profile `default`), or give the machine a role"
    methods = ("iam-role", *["boto-config"] * ("BOTO_CONFIG" in os.environ))
    return _Source("the instance metadata service", advice, methods)
