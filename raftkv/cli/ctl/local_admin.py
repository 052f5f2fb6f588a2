"""Keeps the admin of a secure local cluster usable: clients on this machine read its secret from a file."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Sequence
from pathlib import Path

from raftkv.client.settings import local_controllers, local_data_dir

NAME = "admin"


def secret_file(controllers: Sequence[str], user: str) -> Path | None:
    """Return the file with the secret of `user`, if that is the local cluster's admin and these are its controllers."""
    given = {address.replace("localhost:", "127.0.0.1:") for address in controllers}
    if user != NAME or given.isdisjoint(local_controllers()):
        return None
    path = Path(local_data_dir()) / "secure" / "admin.secret"
    return path if path.exists() else None


def store(path: Path, content: bytes) -> None:
    """Replace the file atomically, with mode 0600. Raises OSError."""
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f"{path.name}.")
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(descriptor)
        Path(temporary).replace(path)
    finally:
        Path(temporary).unlink(missing_ok=True)
