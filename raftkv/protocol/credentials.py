"""What a connection authenticates with: a user's secret, or the cluster key.

A user's name and secret are part of the hello. The cluster key is never sent. Both ends prove that they hold it:

    dialler   hello, with [KEY, nonce, number of its user table or -1]
    acceptor  [4, nonce, [MAC for each of its keys]]        Challenge
    dialler   [5, MAC with a key that both hold]            Proof
    acceptor  its hello, or a refusal

A MAC is the HMAC-SHA256 of the sender's side, the dialler's hello and the acceptor's nonce. An acceptor without a key
answers the hello directly. Secrets and keys must never appear in an error or a `repr`.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import re
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, Protocol

from raftkv.protocol.errors import BadRequest, Malformed, NotAuthenticated
from raftkv.protocol.frames import encode_body, encode_frame, first_fields
from raftkv.protocol.limits import CLUSTER_KEYS_MAX, NUMBER_MAX, SECRET_BYTES_MAX
from raftkv.protocol.security.pem_files import origin_of
from raftkv.protocol.security.reloading import Reloader
from raftkv.protocol.users import name_problem

KIND_CHALLENGE: Final = 4
KIND_PROOF: Final = 5

BY_PASSWORD: Final = 1
BY_KEY: Final = 2

NONCE_BYTES: Final = 16
SECRET_PREFIX: Final = "rkv_"
"""Secrets begin with this, so that scanners and history filters recognize them."""
DEFAULT_USER: Final = "default"
"""The user of a password that comes without a name, as in Redis."""
KEY_CHARACTERS_MIN: Final = 32
KEY_FILE_BYTES_MAX: Final = 4096
_LOOKS_LIKE_KEY: Final = re.compile(
    rf"^\W*{SECRET_PREFIX}[0-9a-f]{{16}}|^\s*\w[\w+=-]{{{KEY_CHARACTERS_MIN - 1},}}\s*$"
)
"""An error must not quote a path like this."""

NO_COMMON_KEY: Final = "the two sides have different cluster keys; check --cluster-key"


def new_secret() -> str:
    """Return a secret of 256 random bits. It needs no quoting in a URL or a shell. It also serves as a cluster key."""
    return SECRET_PREFIX + os.urandom(32).hex()


def hash_secret(secret: bytes) -> bytes:
    """Return what the user table stores of a secret. Secrets are random, so a slow hash would add nothing."""
    return hashlib.sha256(secret).digest()


class FileSecret(str):
    """A secret from a password file. `reread` returns the file's current secret, or raises ValueError."""

    reread: Callable[[], str]


class Password:
    """A user's name and secret. Without a secret, the client certificate must have that common name."""

    def __init__(self, user: str, secret: str = "", reread: Callable[[], str] | None = None) -> None:
        """Raise BadRequest if the name or the secret can't be valid."""
        problem = name_problem(user)
        if problem is not None:
            raise BadRequest(problem)
        self.user = user
        self.reread = reread
        self.secret = secret.encode("utf-8", "replace")
        if len(self.secret) > SECRET_BYTES_MAX:
            raise BadRequest(f"a secret is limited to {SECRET_BYTES_MAX} bytes")

    def to_wire(self) -> list[object]:
        return [BY_PASSWORD, self.user, self.secret]


class Link(Protocol):
    """The part of a `Connection` that a key uses after its proof."""

    closing: bool

    def send(self, frame: bytes) -> None: ...

    def depend_on(self, reloader: Reloader[Any] | None) -> None: ...


class KeyFile(NamedTuple):
    """One version of a key file. `trusted` ends with the `retained` keys, which the file no longer has."""

    path: str
    trusted: tuple[bytes, ...]
    retained: tuple[bytes, ...] = ()

    def reload(self, *, retains: bool) -> KeyFile:
        keys, data, _ = _read_keys(self.path)
        if data.endswith(keys[-1]) and keys[-1] not in self.trusted and len(keys[-1]) < max(map(len, self.trusted)):
            raise BadRequest(f"cluster key file {self.path}: the last key seems incomplete; end it with a newline")
        missing = [each for each in self.trusted if retains and each not in keys]
        retained = tuple(missing[: CLUSTER_KEYS_MAX - len(keys)])
        loaded = KeyFile(self.path, (*keys, *retained), retained)
        return self if loaded == self else loaded


class ClusterKey:
    """The cluster key; during a rotation, the old and the new one. Any key that both sides hold is accepted.

    Daemons override the other members (`daemons/server/access/node.py`).
    """

    def __init__(self, keys: Sequence[bytes], reloader: Reloader[KeyFile] | None = None) -> None:
        self._keys = tuple(keys)
        self.reloader = reloader

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> ClusterKey:
        """Read a file with one key per line. Empty lines and lines that begin with # are ignored. Raise BadRequest.

        The file is reloaded when it changes, unless it is a pipe.
        """
        keys, _, origin = _read_keys(path)
        key = cls(keys)
        if origin is not None:
            key.reloader = Reloader(KeyFile(origin, key.keys), [origin], "the cluster key", "a key")
        return key

    @property
    def keys(self) -> tuple[bytes, ...]:
        return self._keys if self.reloader is None else self.reloader.refresh().trusted

    @property
    def ids(self) -> list[str]:
        """Public fingerprints of the keys."""
        return [hmac.digest(key, b"id", "sha256")[:4].hex() for key in self.keys]

    @property
    def demands_proof(self) -> bool:
        """Whether a server that doesn't prove the key is refused."""
        return False

    def to_wire(self) -> list[object]:
        return [BY_KEY, os.urandom(NONCE_BYTES), -1]

    def proved(self, connection: Link) -> None:
        """Called when this side has sent its proof on `connection`."""
        connection.depend_on(self.reloader)


Credentials = Password | ClusterKey


def credentials_of(
    user: str | None, password: str | None, cluster_key: ClusterKey | str | os.PathLike[str] | None
) -> Credentials | None:
    """Return the credentials for a client's arguments. Raise BadRequest if they contradict each other.

    Secrets contain no white space, so the newline of one that was read from a file is dropped.
    """
    if password is not None and not isinstance(password, str):
        raise BadRequest(f"a password must be a string, not {type(password).__name__}")
    if cluster_key is not None and (user or password):
        raise BadRequest("specify either a user or the cluster key, not both")
    if user or password:
        reread = password.reread if isinstance(password, FileSecret) else None
        return Password(user or DEFAULT_USER, (password or "").strip(), reread)
    if cluster_key is None or isinstance(cluster_key, ClusterKey):
        return cluster_key
    return ClusterKey.load(os.fspath(cluster_key))


class Claim(NamedTuple):
    """What a received hello says about its sender: a user and a secret, or that it holds the cluster key.

    A daemon that forwards users' requests sends `users_num`, the number of the table that it checks them against.
    """

    user: str = ""
    secret_hash: bytes = b""
    has_key: bool = False
    users_num: int = -1


def decode_claim(field: Any) -> Claim:
    """Decode the credentials in a hello, which may be None. Raise Malformed."""
    if field is None:
        return Claim()
    how, first, second = first_fields(field, 3)
    if type(how) is int:
        if how == BY_PASSWORD and name_problem(first) is None and type(second) is bytes:
            return Claim(first, hash_secret(second) if second else b"")
        if how == BY_KEY and _is_nonce(first) and type(second) is int and -1 <= second <= NUMBER_MAX:
            return Claim(has_key=True, users_num=second)
    raise Malformed(f"handshake: bad credentials; expected [{BY_PASSWORD}, user name as str, secret as bin]")


class Challenge:
    """The acceptor's side of the proof. Send `frame`, and pass the reply to `verify`."""

    def __init__(self, key: ClusterKey, hello: list[object], nonce: bytes) -> None:
        transcript, keys = _transcript(hello, nonce), key.keys
        self.frame = encode_frame([KIND_CHALLENGE, nonce, [_mac(each, b"acceptor", transcript) for each in keys]])
        self._expected = [_mac(each, b"dialler", transcript) for each in keys]

    def verify(self, frame: list[object]) -> None:
        """Raise NotAuthenticated unless the frame proves that the dialler holds one of the keys."""
        kind, proof = first_fields(frame, 2)
        if kind != KIND_PROOF or not _matches(proof, self._expected):
            raise NotAuthenticated(NO_COMMON_KEY)


def answer_challenge(key: ClusterKey, hello: list[object], frame: list[object]) -> bytes:
    """Return the dialler's proof. Raise NotAuthenticated unless the challenge proves that the acceptor holds a key."""
    _, nonce, macs = first_fields(frame, 3)
    if not _is_nonce(nonce) or type(macs) is not list or len(macs) > CLUSTER_KEYS_MAX:
        raise Malformed("handshake: bad challenge")
    transcript = _transcript(hello, nonce)
    for each in key.keys:
        expected = [_mac(each, b"acceptor", transcript)]
        if any(_matches(offered, expected) for offered in macs):
            return encode_frame([KIND_PROOF, _mac(each, b"dialler", transcript)])
    raise NotAuthenticated(NO_COMMON_KEY)


def _transcript(hello: list[object], nonce: bytes) -> bytes:
    try:
        return encode_body(hello) + nonce
    except (ValueError, TypeError):
        raise Malformed("handshake: a field can't be encoded") from None


def _mac(key: bytes, side: bytes, transcript: bytes) -> bytes:
    return hmac.digest(key, b"raftkv " + side + b"\0" + transcript, "sha256")


def _matches(offered: Any, expected: list[bytes]) -> bool:
    return type(offered) is bytes and any(hmac.compare_digest(offered, each) for each in expected)


def _is_nonce(value: Any) -> bool:
    return type(value) is bytes and len(value) == NONCE_BYTES


def _read_keys(path: str | os.PathLike[str]) -> tuple[list[bytes], bytes, str | None]:
    """Return a file's keys, its content, and where a later version can be read. Raise BadRequest."""
    try:
        with open(path, "rb") as file:
            data = file.read(KEY_FILE_BYTES_MAX + 1)
            return _parse_keys(data), data, origin_of(os.fsdecode(path), os.fstat(file.fileno()).st_mode)
    except (OSError, ValueError) as error:
        if _LOOKS_LIKE_KEY.search(str(path)) and isinstance(error, FileNotFoundError):
            raise BadRequest("the cluster key must be given as the path of a file, not as the key itself") from None
        raise BadRequest(f"cluster key file {path}: {getattr(error, 'strerror', None) or error}") from None


def _parse_keys(data: bytes) -> list[bytes]:
    if len(data) > KEY_FILE_BYTES_MAX:
        raise ValueError(f"larger than {KEY_FILE_BYTES_MAX} bytes, so it is not a key file")
    text = data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig", "replace")
    keys: dict[bytes, None] = {}
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if not line or line.startswith("#"):
            continue
        if len(line) < KEY_CHARACTERS_MIN or not all("!" <= char <= "~" and char not in "\"'" for char in line):
            raise ValueError(
                f"line {number} is not a key: expected at least {KEY_CHARACTERS_MIN} ASCII characters without spaces "
                "or quotes; `raftkv secure` generates a key"
            )
        keys[line.encode()] = None
    if not 0 < len(keys) <= CLUSTER_KEYS_MAX:
        raise ValueError(f"it contains {len(keys)} keys; expected 1 to {CLUSTER_KEYS_MAX}")
    return list(keys)
