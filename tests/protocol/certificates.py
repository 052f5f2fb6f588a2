"""CAs and certificates for tests, made by openssl."""

from __future__ import annotations

import shutil
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

import pytest

needs_openssl = pytest.mark.skipif(shutil.which("openssl") is None, reason="no openssl to make a certificate")

HERE = "IP:127.0.0.1,DNS:localhost"
NEW_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")


class Files(NamedTuple):
    """Paths, in the order of --tls-cert, --tls-key and --tls-ca."""

    cert: str
    key: str
    ca: str

    @property
    def options(self) -> list[str]:
        return ["--tls-cert", self.cert, "--tls-key", self.key, "--tls-ca", self.ca]

    @property
    def environment(self) -> dict[str, str]:
        return {"RAFTKV_TLS_CERT": self.cert, "RAFTKV_TLS_KEY": self.key, "RAFTKV_TLS_CA": self.ca}


class Authority:
    """A CA in a folder of its own: an intermediate one if it gets a `root`. All roots have the same name.

    A root that `is_plain` has only what `openssl req -x509` adds by default.
    """

    def __init__(self, folder: Path, root: Authority | None = None, *, days: int = 400, is_plain: bool = False) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder
        if root is None:
            self.cert, self._key = folder / "ca.crt", folder / "ca.key"
            files = ("-keyout", self._key, "-out", self.cert)
            # Default contexts require this since Python 3.13.
            usage = () if is_plain else ("-addext", "keyUsage=critical,keyCertSign,cRLSign")
            openssl("req", "-x509", *NEW_KEY, "-subj", "/CN=test CA", "-days", str(days), *usage, *files)
        else:
            issued = root.issue(folder.name, "", days=days, extension="basicConstraints=critical,CA:TRUE")
            self.cert, self._key = Path(issued.cert), Path(issued.key)

    def issue(self, name: str, hosts: str = HERE, *, days: int = 365, extension: str = "") -> Files:
        """A certificate for those hosts; expired with -1 days. `extension` is one more, as openssl writes it."""
        key, request, cert = (self._folder / f"{name}.{suffix}" for suffix in ("key", "csr", "crt"))
        texts = (hosts and f"subjectAltName={hosts}", extension)
        extensions = [word for text in texts if text for word in ("-addext", text)]
        openssl("req", "-new", *NEW_KEY, "-subj", f"/CN={name}", *extensions, "-keyout", key, "-out", request)
        openssl(
            "x509", "-req", "-in", request, "-CA", self.cert, "-CAkey", self._key, "-CAcreateserial",
            "-copy_extensions", "copy", *validity(days), "-out", cert,
        )  # fmt: skip
        return Files(str(cert), str(key), str(self.cert))


def validity(days: int) -> list[str]:
    """Return the options of `openssl x509`. Versions that accept explicit dates refuse negative days."""
    if days >= 0 or "-not_after" not in subprocess.getoutput("openssl x509 -help"):
        return ["-days", str(days)]
    start, end = (f"{datetime.now(UTC) + timedelta(each):%Y%m%d%H%M%SZ}" for each in (days - 1, days))
    return ["-not_before", start, "-not_after", end]


def openssl(*arguments: str | Path) -> None:
    subprocess.run(["openssl", *map(str, arguments)], check=True, capture_output=True)
