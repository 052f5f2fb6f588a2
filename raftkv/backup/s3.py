"""The objects below one prefix of an S3 bucket, through obstore: requests and their retries.

Methods raise BackupError. They must never pass on the library's own errors, whose text may contain credentials.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from obstore import sign_async
from obstore.exceptions import AlreadyExistsError, BaseError, PreconditionError
from obstore.store import S3Store

from raftkv.backup.diagnosis import (
    NO_STORE,
    Panic,
    explain,
    is_about_a_name,
    is_about_checksum,
    is_beyond_end,
    is_web_page,
)
from raftkv.backup.errors import BackupError, StoreRefused
from raftkv.backup.raw_listing import Page, read_page
from raftkv.backup.settings import read_settings
from raftkv.backup.variables import quoted

if TYPE_CHECKING:
    from obstore import ObjectMeta
    from obstore.store import ClientConfig, RetryConfig, S3Config

T = TypeVar("T")

PART_BYTES = 5 << 20
"""The smallest part of a multipart upload that S3 accepts."""
PARTS_AT_ONCE = 2
SMALL_BYTES = 64 << 10
"""If an upload of at most this size times out, the cause is not a slow link."""
RANGE_BYTES = 8 << 20
PAGE_NAMES = 1000
"""The most that S3 lists in one reply."""
SILENCE_S = 30.0
"""A request fails after this long without a response. For uploads it doubles with each timeout, to suit slow links."""
RETRY_S = 60.0
"""A request that keeps failing is retried for this long, and tried at least ATTEMPTS_MIN times."""
FIRST_RETRY_S = 5.0
"""The same, if no server has replied yet. A TLS server may close the connection of an http:// request."""
ATTEMPTS_MIN = 4
QUIET_S = 10.0
"""The user is told of a request that has been failing for longer."""
BACKOFF_S = 0.1
BACKOFF_S_MAX = 5.0
_CHECKSUM_REMEDIES: dict[str, S3Config] = {
    "write": {"checksum_algorithm": "SHA256"},
    "delete": {"disable_bulk_delete": True},
}
"""Object Lock needs a checksum header on uploads. Other stores refuse that header, which every bulk delete has."""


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
    `unquotes_etags` sends If-Match without quotes, which is the only form that some stores match.
    """

    def __init__(self, bucket: str, prefix: str, note: Callable[[str], None]) -> None:
        self._settings = read_settings()
        self.url = f"s3://{bucket}/{prefix}".rstrip("/")
        self.note = note
        self.failures = 0
        self.unquotes_etags = False
        self._noted: set[str] = set()
        self._bucket, self._prefix = bucket, prefix
        self._endpoint = self._settings.endpoint or "Amazon S3"
        self._has_replied = self._has_succeeded = False
        self._connect(SILENCE_S)

    def _connect(self, upload_timeout_s: float) -> None:
        self._store = self._client({"timeout": "1h", "read_timeout": timedelta(seconds=SILENCE_S)}, {"max_retries": 0})
        self._set_upload_timeout(upload_timeout_s)

    def _client(self, options: ClientConfig, retries: RetryConfig, *, is_prefixed: bool = True) -> S3Store:
        options["allow_http"] = self._endpoint.lower().startswith("http:")
        try:
            return S3Store(
                self._bucket,
                prefix=self._prefix if self._prefix and is_prefixed else None,
                config=self._settings.config,
                client_options=options,
                retry_config=retries,
                credential_provider=self._settings.credentials,
            )
        except (BaseError, ValueError) as error:
            if "No CA certificates" in str(error):
                raise BackupError("no CA certificate could be loaded: check SSL_CERT_FILE and SSL_CERT_DIR") from None
            raise BackupError(f"the AWS_* environment variables are not usable: {quoted(str(error))}") from None

    def _set_upload_timeout(self, timeout_s: float) -> None:
        """The library retries a part that fails quickly. A timeout ends the upload, which `upload` then repeats."""
        retries: RetryConfig = {"retry_timeout": timedelta(seconds=SILENCE_S / 2)}
        self._upload_timeout_s = timeout_s
        self._uploader = self._client({"timeout": timedelta(seconds=timeout_s)}, retries)
        self._single_uploader = self._client({"timeout": timedelta(seconds=timeout_s)}, {"max_retries": 0})

    @contextmanager
    def _adapting_timeout(self, size_bytes: int) -> Iterator[None]:
        timeout_s = self._upload_timeout_s
        try:
            yield
        except BaseError as error:
            if "kind: Timeout" in str(error) and size_bytes > SMALL_BYTES and timeout_s == self._upload_timeout_s:
                self._set_upload_timeout(2 * timeout_s)
            raise

    async def list_top(self) -> dict[str, Stat]:
        """List the objects directly below the prefix. Like any listing, this may be stale."""
        objects = (await self._list("", is_deep=False)).objects
        if not objects:  # the library reads a web page as an empty listing
            await self.check_endpoint()
        return _stats(objects)

    async def check_endpoint(self) -> None:
        """Raise StoreRefused if the endpoint answers the request for a missing object with content or a web page."""
        try:
            await self._store.get_async(f"missing-{random.getrandbits(64):x}")
        except (BaseError, OSError) as error:
            if not (isinstance(error, FileNotFoundError) and is_web_page(str(error))):
                return
        raise StoreRefused(f"can't read {self.url} at {self._endpoint}: {NO_STORE}")

    async def list_below(self, folder: str) -> dict[str, Stat]:
        return _stats((await self._list(folder)).objects)

    async def list_folders(self, folder: str) -> list[str]:
        """Return the names of the immediate subfolders, in ascending order."""
        return sorted(path.rpartition("/")[2] for path in (await self._list(folder, is_deep=False)).folders)

    async def list_after(self, folder: str, after: str) -> list[str]:
        """Return one page of the names that sort after `after`, in ascending order. All are relative to the folder."""
        page = await self._list(folder, after=after)
        return sorted(meta["path"].removeprefix(f"{folder}/") for meta in page.objects)

    async def _list(self, folder: str, *, is_deep: bool = True, after: str | None = None) -> Page:
        """List the names that the library can request. With `after`, stop at the first page that has one."""
        offset = f"{folder}/{after}" if after else None

        async def request() -> Page:
            if not is_deep:
                listing = await self._store.list_with_delimiter_async(folder)
                return Page(list(listing["objects"]), list(listing["common_prefixes"]))
            stream = self._store.list(folder, offset=offset, chunk_size=PAGE_NAMES)
            if after is None:
                return Page(list(await stream.collect_async()), [])
            async for chunk in stream:  # the library drops the slash of a folder's marker, which moves it forward
                if objects := [meta for meta in chunk if meta["path"] > f"{folder}/{after}"]:
                    return Page(objects, [])
            return Page([], [])

        async def attempt() -> Page | None:
            try:
                return await request()
            except BaseError as error:
                if is_about_a_name(error):
                    return None
                raise

        page = await self._retry("list", folder, attempt)
        # Some stores write U+FFFD in place of a character that XML lacks.
        if page and "\ufffd" not in "".join([*page.folders, *(meta["path"] for meta in page.objects)]):
            return page
        prefix, found = self._prefix and f"{self._prefix}/", Page([], [])
        query = {"prefix": prefix + (folder and f"{folder}/"), "delimiter": "" if is_deep else "/"}
        query |= {"start-after": prefix + offset if offset else "", "max-keys": str(PAGE_NAMES)}
        sign = partial(sign_async, self._client({}, {}, is_prefixed=False), "GET", "any", timedelta(seconds=1))
        url = await self._retry("list", folder, sign)
        read = partial(asyncio.to_thread, read_page, url, self._settings, prefix, query, SILENCE_S)
        while True:
            page = await self._retry("list", folder, read)
            found.objects.extend(page.objects)
            found.folders.extend(page.folders)
            if not page.token or (after is not None and page.objects):
                return found
            query["continuation-token"] = page.token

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

    async def read_range(self, name: str, start: int, length: int) -> bytes | None:
        """Return the bytes that an object has in a range that isn't empty, or None if the object doesn't exist."""

        async def request() -> bytes:
            try:
                return bytes(await self._store.get_range_async(name, start=start, length=length))
            except BaseError as error:
                if is_beyond_end(error):
                    return b""
                raise

        return await self._if_exists(name, request)

    async def size_of(self, name: str) -> int | None:
        meta = await self._if_exists(name, lambda: self._store.head_async(name))
        return None if meta is None else meta["size"]

    async def chunks(self, name: str) -> AsyncIterator[bytes]:
        """Yield an object's bytes. Raise FileNotFoundError if it doesn't exist."""
        if (size_bytes := await self.size_of(name)) is None:
            raise FileNotFoundError(name)
        for start in range(0, size_bytes, RANGE_BYTES):
            if (chunk := await self.read_range(name, start, RANGE_BYTES)) is None:
                raise FileNotFoundError(name)
            yield chunk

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
        failures, is_large = self.failures, len(content) > SMALL_BYTES

        async def attempt() -> str | None:
            # A store that refuses a large body may close the connection before its reply can be read.
            if is_large and etag is None and self.failures > failures and await self.size_of(name) is not None:
                return None
            tag = etag.strip('"') if etag and self.unquotes_etags else etag
            store = self._single_uploader if is_large else self._store
            try:
                with self._adapting_timeout(len(content)):
                    result = await store.put_async(name, content, mode="create" if tag is None else {"e_tag": tag})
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

            content = parts() if size_bytes > PART_BYTES else b"".join([part async for part in parts()])
            with self._adapting_timeout(size_bytes):
                result = await self._uploader.put_async(
                    name, content, chunk_size=PART_BYTES, max_concurrency=PARTS_AT_ONCE
                )
            of_parts = f"{hashlib.md5(b''.join(digests), usedforsecurity=False).hexdigest()}-{len(digests)}"
            return (result["e_tag"] or "").strip('"') == (of_parts if size_bytes > PART_BYTES else digests[0].hex())

        return await self._retry("write", name, attempt)

    async def delete(self, names: Sequence[str]) -> None:
        await self._retry("delete", names[0], lambda: self._store.delete_async(names))

    async def _retry(self, verb: str, name: str, attempt: Callable[[], Awaitable[T]]) -> T:
        began_s, what = monotonic(), f"can't {verb} {f'{self.url}/{name}'.rstrip('/')} at {self._endpoint}"
        for attempts in itertools.count(1):
            store = self._store
            try:
                with _catching_panics():
                    result = await attempt()
            except (BaseError, OSError, NotImplementedError, Panic) as error:
                if (remedy := _CHECKSUM_REMEDIES.get(verb, {})).keys() - store.config and is_about_checksum(error):
                    self._settings.config.update(remedy)
                    self._connect(self._upload_timeout_s)
                    continue
                failure = explain(error, verb, self._settings, self._has_succeeded)
                if not failure.is_transient:
                    raise StoreRefused(f"{what}: {failure}") from None
                self.failures += 1
                self._has_replied |= "HttpError" not in str(error)
            else:
                self._has_replied = self._has_succeeded = True
                return result
            if attempts >= ATTEMPTS_MIN and monotonic() - began_s > (RETRY_S if self._has_replied else FIRST_RETRY_S):
                break
            if monotonic() - began_s > QUIET_S and failure.reason not in self._noted:
                self._noted.add(failure.reason)
                self.note(f"{what}: {failure.reason}; retrying")
            await back_off(attempts)
        raise BackupError(f"{what} in {attempts} attempts: {failure.reason}: {failure.advice or 'try again later'}")


@contextmanager
def _catching_panics() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if type(error).__name__ == "RustPanic":  # the class can't be imported
            raise Panic from None
        raise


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
