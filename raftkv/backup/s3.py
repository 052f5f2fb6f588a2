"""The objects below one prefix of an S3 bucket, through obstore: settings, retries and error messages.

Methods raise BackupError. A message must never quote the library's text whole, because a store's reply may repeat the
request with its credentials.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import os
import random
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from datetime import timedelta
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from obstore.exceptions import AlreadyExistsError, BaseError, InvalidPathError, PreconditionError
from obstore.store import S3Store

from raftkv.backup.errors import BackupError, StoreRefused

if TYPE_CHECKING:
    from obstore import ObjectMeta
    from obstore.store import ClientConfig, RetryConfig

T = TypeVar("T")

PART_BYTES = 5 << 20
"""The smallest part of a multipart upload that S3 accepts."""
PARTS_AT_ONCE = 2
SMALL_BYTES = 64 << 10
"""If an upload of at most this size times out, the cause is not a slow link."""
RANGE_BYTES = 8 << 20
SILENCE_S = 30.0
"""A request fails after this long without a response. For uploads it doubles with each timeout, to suit slow links."""
RETRY_S = 60.0
"""A request that keeps failing is retried for this long, and tried at least ATTEMPTS_MIN times."""
FIRST_RETRY_S = 5.0
"""The same, if no connection to the store has succeeded yet."""
ATTEMPTS_MIN = 4
QUIET_S = 10.0
"""The user is told of a request that has been failing for longer."""
BACKOFF_S = 0.1
BACKOFF_S_MAX = 5.0

_ENDPOINT_VARIABLES = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_SECRET_VARIABLES = ("AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_TOKEN", "AWS_ACCESS_KEY_ID")
_PORT = r"[0-5]?\d{1,4}|6[0-4]\d{3}|65[0-4]\d\d|655[0-2]\d|6553[0-5]"
_VALID = (
    (
        _ENDPOINT_VARIABLES,
        rf"https?://([\w.-]+|\[[0-9a-f:]+\])(:({_PORT}))?(/[\w.~/-]*)?",
        "a URL like https://HOST:PORT",
    ),
    (("AWS_REGION", "AWS_DEFAULT_REGION"), r"[\w-]+", "a region like us-east-1"),
    (_SECRET_VARIABLES, r"[!-~]*", "ASCII text without spaces or line breaks"),
)
"""The library panics on other values, and prints them."""
_CHECK_KEY = "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
_ADVICE = {
    "NoSuchBucket": "the bucket doesn't exist: create it, or check its name and AWS_ENDPOINT_URL",
    "InvalidAccessKeyId": f"the store doesn't know the access key: {_CHECK_KEY}",
    "SignatureDoesNotMatch": f"the store rejects the secret key: {_CHECK_KEY}",
    "AccessDenied": "access is denied: check the credentials and their permissions",
    "ExpiredToken": "the credentials have expired: renew them",
    "RequestTimeTooSkewed": "the store's clock and this machine's differ too much: correct the time",
    "AuthorizationHeaderMalformed": "the store rejects the request's region or credentials: check AWS_REGION",
}
_OTHER_REFUSALS = {
    "/latest/api/token": "no credentials were found: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    "redirect without LOCATION": "the bucket is in another region: check AWS_REGION",
    "InvalidCertificate": "the store's TLS certificate is invalid or not trusted: for a private CA, set SSL_CERT_FILE",
    "InvalidContentType": "the store doesn't speak TLS: check AWS_ENDPOINT_URL",
}
_DAMAGED_IN_TRANSIT = {"RequestTimeout", "IncompleteBody", "BadDigest", "XAmzContentSHA256Mismatch", "InvalidPart"}
_TRANSIENT_STATUSES = {408, 409, 429}


class Stat(NamedTuple):
    """An object's metadata. `modified_s` is Unix time by the store's clock."""

    size_bytes: int
    modified_s: float
    etag: str


class Stored(NamedTuple):
    content: bytes
    stat: Stat


class Objects:
    """The objects below `prefix`, by their names relative to it. `note` shows a line to the user.

    `failures` counts the attempts that got no definite answer. The store may still execute such a request at any time.
    """

    def __init__(self, bucket: str, prefix: str, note: Callable[[str], None]) -> None:
        for names, pattern, expected in _VALID:
            for name in names:
                if name in os.environ and not re.fullmatch(pattern, os.environ[name], re.ASCII | re.IGNORECASE):
                    raise BackupError(f"{name} must be {expected}: correct it, or unset it")
        self.url = f"s3://{bucket}/{prefix}".rstrip("/")
        self.note = note
        self.failures = 0
        self._noted: set[str] = set()
        self._bucket, self._prefix = bucket, prefix
        self._endpoint = next(filter(None, map(os.environ.get, _ENDPOINT_VARIABLES)), "Amazon S3")
        self._has_connected = False
        self._store = self._client({"timeout": "1h", "read_timeout": timedelta(seconds=SILENCE_S)}, {"max_retries": 0})
        self._set_upload_timeout(SILENCE_S)

    def _client(self, options: ClientConfig, retries: RetryConfig) -> S3Store:
        options["allow_http"] = self._endpoint.lower().startswith("http:")
        try:
            return S3Store(self._bucket, prefix=self._prefix or None, client_options=options, retry_config=retries)
        except (BaseError, ValueError) as error:
            raise BackupError(f"the AWS_* environment variables are not usable: {_quoted(str(error))}") from None

    def _set_upload_timeout(self, timeout_s: float) -> None:
        """The library retries a part that fails quickly. A timeout ends the upload, which `upload` then repeats."""
        retries: RetryConfig = {"retry_timeout": timedelta(seconds=SILENCE_S / 2)}
        self._upload_timeout_s = timeout_s
        self._uploader = self._client({"timeout": timedelta(seconds=timeout_s)}, retries)

    async def list_top(self) -> dict[str, Stat]:
        """List the objects directly below the prefix. Like any listing, this may be stale."""
        return _stats((await self._retry("list", "", self._store.list_with_delimiter_async))["objects"])

    async def list_below(self, folder: str) -> dict[str, Stat]:
        return _stats(await self._retry("list", folder, lambda: self._store.list(folder).collect_async()))

    async def read(self, name: str, bytes_max: int) -> Stored | None:
        """Return an object, or None if it doesn't exist. Reading stops once it has more than `bytes_max`."""

        async def request() -> Stored:
            response = await self._store.get_async(name)
            stat, content = _stat(response.meta), bytearray()
            async for chunk in response:
                content += chunk
                if len(content) > bytes_max:
                    break
            return Stored(bytes(content), stat)

        return await self._if_exists(name, request)

    async def size_of(self, name: str) -> int | None:
        meta = await self._if_exists(name, lambda: self._store.head_async(name))
        return None if meta is None else meta["size"]

    async def chunks(self, name: str) -> AsyncIterator[bytes]:
        """Yield an object's bytes. Raise FileNotFoundError if it doesn't exist."""
        if (size_bytes := await self.size_of(name)) is None:
            raise FileNotFoundError(name)
        for start in range(0, size_bytes, RANGE_BYTES):
            request = partial(self._store.get_range_async, name, start=start, length=RANGE_BYTES)
            if (chunk := await self._if_exists(name, request)) is None:
                raise FileNotFoundError(name)
            yield bytes(chunk)

    async def _if_exists(self, name: str, request: Callable[[], Awaitable[T]]) -> T | None:
        async def attempt() -> T | None:
            try:
                return await request()
            except FileNotFoundError as error:
                if "NoSuchBucket" in str(error):
                    raise
                return None

        return await self._retry("read", name, attempt)

    async def put_if(self, name: str, content: bytes, etag: str | None) -> bool:
        """Write an object if it has this ETag, or with None, if it doesn't exist. Return whether the store did so.

        After a lost reply, False may also mean that an earlier attempt has written it.
        """

        async def attempt() -> str | None:
            try:
                result = await self._store.put_async(name, content, mode="create" if etag is None else {"e_tag": etag})
            except (AlreadyExistsError, PreconditionError):
                return None
            return result["e_tag"] or ""

        for _ in range(ATTEMPTS_MIN):  # if the store has other bytes, the next attempt replaces that version
            if (etag := await self._retry("write", name, attempt)) is None:
                return False
            if etag.strip('"') == hashlib.md5(content, usedforsecurity=False).hexdigest():
                return True
            stored = await self.read(name, len(content))
            if stored is None or stored.stat.etag != etag or stored.content == content:
                return True
        raise BackupError(f"{self.url}/{name} differs from what was written: check the store and the network")

    async def upload(self, name: str, size_bytes: int, source: Callable[[], AsyncIterator[bytes]]) -> bool:
        """Write an object from `source()`, which is called again for each attempt. If that raises, nothing is written.

        Return whether the ETag proves that the store has these bytes. Some stores ignore the request's checksum, and
        with some kinds of encryption the ETag is no MD5.
        """

        async def attempt() -> bool:
            digests: list[bytes] = []

            async def parts() -> AsyncIterator[bytes]:
                async for part in _in_parts(source()):
                    digests.append(hashlib.md5(part, usedforsecurity=False).digest())
                    yield part

            timeout_s = self._upload_timeout_s
            content = parts() if size_bytes > PART_BYTES else b"".join([part async for part in parts()])
            try:
                result = await self._uploader.put_async(
                    name, content, chunk_size=PART_BYTES, max_concurrency=PARTS_AT_ONCE
                )
            except BaseError as error:
                if "kind: Timeout" in str(error) and size_bytes > SMALL_BYTES and timeout_s == self._upload_timeout_s:
                    self._set_upload_timeout(2 * timeout_s)
                raise
            of_parts = f"{hashlib.md5(b''.join(digests), usedforsecurity=False).hexdigest()}-{len(digests)}"
            return (result["e_tag"] or "").strip('"') == (of_parts if size_bytes > PART_BYTES else digests[0].hex())

        return await self._retry("write", name, attempt)

    async def delete(self, names: Sequence[str]) -> None:
        await self._retry("delete", names[0], lambda: self._store.delete_async(names))

    async def _retry(self, verb: str, name: str, attempt: Callable[[], Awaitable[T]]) -> T:
        began_s, what = monotonic(), f"can't {verb} {f'{self.url}/{name}'.rstrip('/')} at {self._endpoint}"
        for attempts in itertools.count(1):
            try:
                result = await attempt()
            except (BaseError, OSError, NotImplementedError) as error:
                reason, is_transient = _explain(error, verb)
                if not is_transient:
                    raise StoreRefused(f"{what}: {reason}") from None
                self.failures += 1
                self._has_connected |= "kind: Connect" not in str(error)
            else:
                self._has_connected = True
                return result
            if attempts >= ATTEMPTS_MIN and monotonic() - began_s > (RETRY_S if self._has_connected else FIRST_RETRY_S):
                break
            if monotonic() - began_s > QUIET_S and reason not in self._noted:
                self._noted.add(reason)
                self.note(f"{what}: {reason}; retrying")
            await back_off(attempts)
        advice = "try again later" if self._has_connected else "check AWS_ENDPOINT_URL and the network"
        raise BackupError(f"{what} in {attempts} attempts: {reason}: {advice}")


async def back_off(attempts: int) -> None:
    await asyncio.sleep(random.uniform(0.5, 1) * min(BACKOFF_S * 2 ** (attempts - 1), BACKOFF_S_MAX))


async def _in_parts(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the bytes in pieces of PART_BYTES, and then the rest. An empty input is one empty piece."""
    pending = bytearray()
    async for chunk in chunks:
        pending += chunk
        while len(pending) > PART_BYTES:
            yield bytes(memoryview(pending)[:PART_BYTES])
            del pending[:PART_BYTES]
    yield bytes(pending)


def _stat(meta: ObjectMeta) -> Stat:
    return Stat(meta["size"], meta["last_modified"].timestamp(), meta["e_tag"] or "")


def _stats(listing: Iterable[ObjectMeta]) -> dict[str, Stat]:
    return {meta["path"]: _stat(meta) for meta in listing}


def _explain(error: Exception, verb: str) -> tuple[str, bool]:
    """Return why a request failed, and whether a retry may succeed. The library has the details only in its text."""
    text = str(error)
    status = int(_search(r"status code: (\d{3})", text) or 0)
    code = _search(r"(?:<Code>|\(code: )(\w+)", text)
    if code in _ADVICE:
        return _ADVICE[code], False
    for sign, reason in _OTHER_REFUSALS.items():
        if sign in text:
            return reason, False
    if code == "SlowDown" or status == 429:
        return "the store is throttling requests", True
    if status:
        reply = " ".join(filter(None, [str(status), code, _search(r"<Message>([^<]*)<", text)]))
        is_transient = (status >= 500 and status != 501) or status in _TRANSIENT_STATUSES or code in _DAMAGED_IN_TRANSIT
        is_transient |= status == 404 and verb == "write"  # an upload that was completed without a reply is gone
        return f"the store replied {_quoted(reply)}", is_transient
    if "kind: Timeout" in text:
        return "the request timed out", True
    if "HttpError" in text:
        return _quoted(_search(r'(?:message|error): "([^"]+)"', text) or "the connection failed"), True
    return _quoted(text), not isinstance(error, InvalidPathError | NotImplementedError)


def _search(pattern: str, text: str) -> str:
    found = re.search(pattern, text)
    return found[1] if found else ""


def _quoted(text: str) -> str:
    """Return the first line of a foreign text, without credentials, and with control characters escaped."""
    for secret in filter(None, map(os.environ.get, _SECRET_VARIABLES)):
        text = text.replace(secret, "…")
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text.partition("\n")[0][:200])
