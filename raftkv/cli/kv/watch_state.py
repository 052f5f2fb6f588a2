"""The file of `Watch --state`, which holds one token. A file with any other content is never overwritten.

The watcher holds an exclusive lock on the file itself, and locks each new version before renaming it into place.
"""

from __future__ import annotations

import codecs
import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftkv.cli.exit_codes import LocalFailure
from raftkv.client.watch.cursors import COMPRESSED, DECOMPRESSED_BYTES_MAX, PLAIN, decode_token
from raftkv.protocol.errors import BadRequest

_IN_USE = "is in use by another watcher; stop that one, or use another file"


class StateFile:
    """A state file, used as a context manager. `token` is None while it doesn't exist. Errors are LocalFailure."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._path = Path(os.path.realpath(name))  # a symbolic link stays, and its target is replaced
        self._descriptor: int | None = None
        self._content = b""
        self.token: str | None = None

    def __enter__(self) -> StateFile:
        try:
            with self._reporting("opened"):
                self._open()
        except BaseException:
            self._hold(None)
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._hold(None)

    def failure(self, problem: str) -> LocalFailure:
        return LocalFailure(f"state file {self._name} {problem}")

    def save(self, token: str) -> None:
        """Replace the file atomically and durably."""
        content = f"{token}\n".encode()
        temporary = self._path.with_name(f".raftkv-watch-{os.urandom(8).hex()}.tmp")
        with self._reporting("written"):
            descriptor = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX)
                if self._descriptor is not None:
                    os.fchmod(descriptor, stat.S_IMODE(os.fstat(self._descriptor).st_mode))
                with open(descriptor, "wb", closefd=False) as file:
                    file.write(content)
                os.fsync(descriptor)
                self._install(temporary)
            except BaseException:
                os.close(descriptor)
                raise
            finally:
                temporary.unlink(missing_ok=True)
            self._hold(descriptor)
            self._content, self.token = content, token
            directory = os.open(self._path.parent, os.O_RDONLY)
            try:
                os.fsync(directory)
            finally:
                os.close(directory)

    def _open(self) -> None:
        if self._name.endswith("/") or self._path.is_dir():
            raise self.failure("is a directory; specify a file in it")
        try:
            if not stat.S_ISREG(Path(self._name).stat().st_mode):
                raise self.failure("is not a regular file; specify another file")
            descriptor = self._descriptor = os.open(self._path, os.O_RDWR)
        except FileNotFoundError:
            return
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise self.failure(_IN_USE) from None
        if not os.path.samestat(os.fstat(descriptor), self._path.stat()):  # its owner has just saved a new version
            raise self.failure(_IN_USE)
        self._content = os.pread(descriptor, DECOMPRESSED_BYTES_MAX, 0)
        self.token = self._parse(self._content)

    def _parse(self, content: bytes) -> str:
        content = content.replace(b"\0", b"")  # a token is ASCII with a checksum, so this decodes UTF-16 and UTF-32
        for mark in (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE):
            content = content.removeprefix(mark)
        token = content.decode("utf-8", "replace").strip()
        start_again = "delete it to start again, with --initial to list the current pairs"
        if not token:
            raise self.failure(f"is empty; {start_again}")
        if not token.startswith((PLAIN, COMPRESSED)):
            raise self.failure("does not contain a watch token, and was left unchanged; specify another file")
        try:
            decode_token(token)
        except BadRequest:
            raise self.failure(f"has a damaged token, or other text after it; {start_again}") from None
        return token

    def _install(self, temporary: Path) -> None:
        """Move a new version into place, unless another program has created or changed the file."""
        if not self._path.exists():
            with suppress(OSError):  # the file exists by now, or the file system has no hard links
                os.link(temporary, self._path)
                return
        if self._path.exists() and not self._is_unchanged():
            raise self.failure("was written by another watcher or program; give each watcher its own file")
        temporary.replace(self._path)

    def _is_unchanged(self) -> bool:
        return (
            self._descriptor is not None
            and os.path.samestat(os.fstat(self._descriptor), self._path.stat())
            and os.pread(self._descriptor, len(self._content) + 1, 0) == self._content
        )

    def _hold(self, descriptor: int | None) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
        self._descriptor = descriptor

    @contextmanager
    def _reporting(self, action: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            advice = f"check that the file and its directory {self._path.parent} are writable"
            if isinstance(error, FileNotFoundError):
                advice = f"create the directory {self._path.parent}"
            raise self.failure(f"can't be {action}: {error.strerror}; {advice}") from None
