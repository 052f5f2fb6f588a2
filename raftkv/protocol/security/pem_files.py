"""Reads the certificate, key and CA files of TLS. Any may be a pipe, which can be read only once.

One-shot commands import this module, so it avoids slow imports, even dataclasses and contextlib.
"""

from __future__ import annotations

import codecs
import os
import stat
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from ssl import SSLError
    from typing import IO
else:
    from _ssl import SSLError

PIPE_BYTES_MAX = 2 << 20
"""About ten times the size of a bundle of all public CAs. It applies to pipes and devices, which may never end."""


class BadTls(ValueError):
    """A TLS file can't be used. The one-line message names the file and the reason."""


class PemFile:
    """The content of a file. `is_on_disk` means that reading `path` again yields the same.

    `origin` is where a later version can be read (`origin_of`).
    """

    def __init__(self, path: str, data: bytes, is_on_disk: bool = False, origin: str | None = None) -> None:
        self.path = path
        self.data = data
        self.is_on_disk = is_on_disk
        self.origin = origin

    def __str__(self) -> str:
        return self.path

    def pass_to(self, load: Callable[[str], None]) -> None:
        """Call `load` with a path from which OpenSSL can read the content once; `ssl` can't load a key from memory."""
        try:
            if self.is_on_disk:
                load(self.path)
                return
            with _anonymous_file() as file:
                file.write(self.data)
                file.flush()
                os.lseek(file.fileno(), 0, os.SEEK_SET)  # on macOS, /dev/fd shares the offset
                load(f"/dev/fd/{file.fileno()}")
        except SSLError:
            raise
        except OSError as error:
            raise BadTls(f"{self.path}: can't pass the content to OpenSSL: {error.strerror}") from None


PemSource = str | PemFile
"""The path of a file, or a file that was already read."""


def read_pem(source: PemSource, option: str) -> PemFile:
    """Read the file that `option` names. Raise BadTls.

    Concatenating files can leave a byte order mark, or no newline, between two blocks. Both are corrected.
    """
    if isinstance(source, PemFile):
        return source
    path = os.fsdecode(source)
    try:
        with open(path, "rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            raw = file.read(-1 if stat.S_ISREG(mode) else PIPE_BYTES_MAX + 1)
        origin = origin_of(path, mode)
    except (OSError, ValueError) as error:
        raise BadTls(f"{option} {path}: {getattr(error, 'strerror', None) or error}") from None
    if len(raw) > PIPE_BYTES_MAX and not stat.S_ISREG(mode):
        raise BadTls(f"{option} {path}: more than {PIPE_BYTES_MAX} bytes; specify a regular PEM file")
    if not raw and stat.S_ISFIFO(mode):
        raise BadTls(f"{option} {path}: the pipe is empty; its writer failed, or it was already read")
    data = raw.replace(codecs.BOM_UTF8, b"").replace(b"----------BEGIN ", b"-----\n-----BEGIN ")
    return PemFile(path, data, data == raw and origin is not None, origin)


def origin_of(path: str, mode: int) -> str | None:
    """Return the absolute path of a file with this `st_mode`; None for a pipe or a descriptor, which are read once.

    Symbolic links stay, because Kubernetes updates a Secret by replacing one.
    """
    if not stat.S_ISREG(mode) or path.startswith(("/dev/stdin", "/dev/fd/", "/proc/self/fd/")):
        return None
    return path if os.path.isabs(path) else os.path.join(os.getcwd(), path)  # noqa: PTH109, PTH117, PTH118


def read_tls_files(
    cert: PemSource | None, key: PemSource | None, ca: PemSource
) -> tuple[PemFile | None, PemFile | None, PemFile]:
    """Read the files that are given. One file may serve for several. Raise BadTls."""
    files: dict[PemSource | None, PemFile] = {}
    for option, source in (("--tls-cert", cert), ("--tls-key", key), ("--tls-ca", ca)):
        if source is not None and source not in files:
            files[source] = read_pem(source, option)
    return files.get(cert), files.get(key), files[ca]


def _anonymous_file() -> IO[bytes]:
    """Return a file without a name. On Linux it is in memory, so a private key is not written to a disk."""
    if sys.platform == "linux" and hasattr(os, "memfd_create"):
        return open(os.memfd_create("pem"), "w+b")
    import tempfile

    return tempfile.TemporaryFile()
