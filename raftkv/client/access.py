"""Selects a client's TLS files and credentials from its arguments, its settings and the secure local cluster.

The CLI and `raftkv.connect` share this module. One-shot commands import it, so it avoids slow imports, even pathlib.
No error may quote a secret, or a value that may be a misplaced one.
"""

# ruff: noqa: PTH100, PTH110, PTH113, PTH118
from __future__ import annotations

import os

from raftkv.client.settings import FILE_KEYS, OWN_KEYS, TLS_KEYS, BadSettings, local_controllers, local_data_dir
from raftkv.protocol.limits import SECRET_BYTES_MAX

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from typing import Any

    Source = Mapping[str, Any]

DEFAULT_USER = "default"
SECRET_PREFIX = "rkv_"
"""Copies from `protocol/credentials.py`, which is slow to import; a test compares them."""
USER_KEYS = ("user", "password", "password_file")
LOCAL_ADMIN = "admin"
FILE_BYTES_MAX = 4 * SECRET_BYTES_MAX


class Access:
    """How a client connects. At most one of `user` and `cluster_key` is set.

    `tls` has the paths of the certificate, its key and the CA; any may be None. The CLI replaces each with its
    `PemFile` when it reads them. `password` is None until `read_password` has read `password_file`. `insecure` is
    None unless a source sets it. `withheld` says which settings of the file don't apply to this cluster, if any.
    """

    tls: tuple[Any, Any, Any]
    user: str | None = None
    password: str | None = None
    password_file: str | None = None
    cluster_key: Any = None

    def __init__(self, controllers: Collection[str], given: Sequence[Source], ambient: Sequence[Source]) -> None:
        """Each setting comes from the first source that has it. Raise BadSettings.

        `given` are the options or arguments, and `ambient` the environment and the settings file. A cluster key in
        `given` overrides a user in a later source; otherwise a user overrides a key.
        """
        sources: list[Source] = [*ambient, {}, {}]
        variables, file = sources[:2]
        self.withheld = _why_withheld(controllers, file)
        if self.withheld:
            file = {key: value for key, value in file.items() if key not in OWN_KEYS}
        _refuse_empty(given, [variables, file])
        sources = [*given, variables, file]
        self.insecure = next((each["insecure"] for each in sources if each.get("insecure") is not None), None)
        secure = secure_local_dir(controllers)
        cert, key, ca = (_first(sources, name) for name in TLS_KEYS)
        self.tls = cert, key, ca or (secure and os.path.join(secure, "ca.pem"))
        chosen = next((each for each in given if any(map(each.get, (*USER_KEYS, "cluster_key")))), {})
        if chosen.get("cluster_key"):
            if any(map(chosen.get, USER_KEYS)):
                raise BadSettings("specify either a user or the cluster key, not both")
            sources = [chosen]
        has_user = any(_first(sources, name) for name in USER_KEYS)
        self.cluster_key = None if has_user else _first(sources, "cluster_key")
        if self.cluster_key or not (has_user or secure):
            return
        self.user = _first(sources, "user") or (DEFAULT_USER if has_user else LOCAL_ADMIN)
        if secure:
            sources.append({"user": LOCAL_ADMIN, "password_file": os.path.join(secure, "admin.secret")})
        for source in sources:
            password, path = source.get("password"), source.get("password_file")
            if (password or path) and (source.get("user") or self.user) == self.user:  # not another user's secret
                if password and path:
                    raise BadSettings("both a password and a password file are specified; remove one of them")
                self.password, self.password_file = password or None, path or None
                break

    def explained(self, refusal: str) -> str:
        """Return the text of an error about missing credentials, with `withheld`."""
        return f"{refusal}; {self.withheld}" if self.withheld else refusal

    @property
    def lacks_password(self) -> bool:
        """Whether there is a user, but neither a password nor a certificate to log in with."""
        return self.user is not None and not (self.password or self.password_file or self.tls[0])

    def read_password(self) -> None:
        """Set `password` from the password file, if there is one. Raise BadSettings."""
        if self.password_file is not None:
            self.password = _read_password(self.password_file)


def is_rereadable(path: str) -> bool:
    """Whether `path` is a regular file. A descriptor's path is not: its number may be reused for another file."""
    return os.path.isfile(path) and not path.startswith(("/dev/stdin", "/dev/fd/", "/proc/self/fd/"))


def rotatable(password: str | None, path: str | None) -> str | None:
    """Return the password that was read from `path`, in a form that makes a client reread the file after a refusal."""
    if password is None or path is None or not is_rereadable(path):
        return password
    from raftkv.protocol.credentials import FileSecret

    absolute = os.path.abspath(path)  # symbolic links stay, because Kubernetes rotates a secret by replacing one

    def reread() -> str:
        if not is_rereadable(absolute):
            raise BadSettings(f"password file {absolute}: it is missing, or not a regular file")
        return _read_password(absolute)

    secret = FileSecret(password)
    secret.reread = reread
    return secret


def secure_local_dir(controllers: Collection[str]) -> str | None:
    """Return the local cluster's directory of secrets, if that cluster is secure and has all of these controllers."""
    try:
        directory = os.path.join(local_data_dir(), "secure")
    except RuntimeError:
        return None
    is_secure = os.path.exists(os.path.join(directory, "admin.secret"))
    return directory if is_secure and len(controllers) > 0 and set(controllers) <= set(local_controllers()) else None


def _why_withheld(controllers: Collection[str], file: Source) -> str:
    """Return why the file's credentials don't apply to these controllers; an empty text if they do, or there are none.

    Each address must be the file's, because a client logs in at any of them. A file without controllers names no
    cluster, so its credentials apply to any, as those in the environment do.
    """
    keys = [key for key in OWN_KEYS if file.get(key)]
    other = next((address for address in controllers if address not in file.get("controllers", controllers)), None)
    if not keys or other is None:
        return ""
    return (
        f"the settings file's credentials ({', '.join(keys)}) were not used, because {other} is not among its "
        "`controllers`: add it there or to a context, or specify credentials for this cluster"
    )


def _refuse_empty(given: Sequence[Source], ambient: Sequence[Source]) -> None:
    """Ignoring an empty setting, which probably comes from an unset variable, would change the user or turn TLS off."""
    has_secret = any(_first(given, name) for name in ("password", "password_file", "cluster_key"))
    for name in ("user", "password", *FILE_KEYS):
        if any(source.get(name) == "" for source in given):
            raise BadSettings(f"the value for {name} is empty; specify one, or omit the option or argument")
        is_overridden = _first(given, name) or (has_secret and name not in TLS_KEYS)
        if not is_overridden and any(source.get(name) == "" for source in ambient):  # the file has no empty values
            raise BadSettings(f"RAFTKV_{name.upper()} is empty; give it a value, or unset it")


def _first(sources: Sequence[Source], name: str) -> Any:
    return next((source[name] for source in sources if source.get(name)), None)


def _read_password(path: str) -> str:
    try:
        with open(path, "rb") as file:
            return _parse_password(file.read(FILE_BYTES_MAX + 1))
    except (OSError, ValueError) as error:
        if SECRET_PREFIX in path and not os.path.exists(path):
            raise BadSettings("the password file must be the path of a file, not the secret itself") from None
        raise BadSettings(f"password file {path}: {getattr(error, 'strerror', None) or error}") from None


def _parse_password(data: bytes) -> str:
    if len(data) > FILE_BYTES_MAX:
        raise ValueError(f"larger than {FILE_BYTES_MAX} bytes; it must contain only the secret")
    try:
        text = data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8").removeprefix("\ufeff")
    except UnicodeError:
        text = "\0"
    if "\0" in text:
        raise ValueError("not a UTF-8 text file; save the secret as UTF-8")
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    if not lines:
        raise ValueError("it is empty; `raftkv-ctl secret NAME` prints a new secret")
    if len(lines) > 1:
        raise ValueError(f"it has {len(lines)} lines; it must contain only the secret")
    secret = lines[0]
    if SECRET_PREFIX in secret and not (secret.isascii() and secret.removeprefix(SECRET_PREFIX).isalnum()):
        raise ValueError("it has other characters around the secret, such as quotes or a name; remove them")
    return secret
