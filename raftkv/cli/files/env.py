"""`.env` files: `NAME=VALUE` per line. Nothing is expanded on import, and nothing in an export expands in `sh`."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator

from raftkv.cli.files.records import Record, Unreadable, Unwritable, pair_record

_NAME = re.compile(r"[\w./:-]+")
_QUOTED = re.compile(r"""[^=]*=[^\S\r\n]*(['"])((?:\\.|[^\\])*?)\1""", re.DOTALL)
_ESCAPES = {"'": {"'": "'"}, '"': dict(zip("abfnrtv\\'\"$`", "\a\b\f\n\r\t\v\\'\"$`", strict=True))}
"""By quote. python-dotenv's own decoding lacks sh's `\\$`, and halves backslashes between single quotes."""

_VARIABLE = re.compile(rb"[A-Za-z_][A-Za-z0-9_]*")
_EVALUATED = re.compile(
    rb"PS[0-4]|PROMPT_COMMAND|BASH_ENV|BASHPID|HISTCMD|LINENO|MAIL(CHECK|PATH)|OPTIND|S?RANDOM|SECONDS"
)
"""The shell evaluates these variables however they are quoted: in bash, RANDOM='a[$(cmd)]' runs cmd."""


def read_env(text: str) -> Iterator[Record]:
    """Yield a record for each assignment. Raises Unreadable for any other line that is not blank or a comment."""
    from dotenv.parser import parse_stream

    for name, value, (source, line), is_malformed in parse_stream(io.StringIO(text)):
        line += source.removesuffix(source.lstrip()).count("\n")
        if is_malformed or (name is not None and value is None):
            raise Unreadable("expected NAME=VALUE, with no space in NAME and nothing after a closing quote", line)
        if name is None or value is None:
            continue
        if not _NAME.fullmatch(name):
            raise Unreadable("a name may contain only letters, digits and _ . / : -", line)
        if quoted := _QUOTED.match(source):
            value = _unescaped(quoted[2], _ESCAPES[quoted[1]])
        yield pair_record(name, value, line)


def _unescaped(text: str, escapes: dict[str, str]) -> str:
    return re.sub(r"\\(.)", lambda found: escapes.get(found[1], found[0]), text)


def encode_env(name: bytes, value: bytes, expires_ms: int | None = None) -> bytes:
    """Return an assignment that `sh` and `read_env` both read as exactly this pair. Raises Unwritable."""
    if not _VARIABLE.fullmatch(name):
        raise Unwritable("its name after PREFIX may contain only ASCII letters, digits and _, and no leading digit")
    if _EVALUATED.fullmatch(name):
        raise Unwritable("a shell would evaluate the value of this variable")
    if b"\0" in value or b"\r" in value or value.decode(errors="ignore").encode() != value:
        raise Unwritable("its value contains NUL, a carriage return, or bytes that are not UTF-8")
    if re.fullmatch(rb"[\w@%+,./:=-]*", value):
        return b"%s=%s" % (name, value)
    if b"'" not in value and b"\\" not in value:
        return b"%s='%s'" % (name, value)
    return b'%s="%s"' % (name, re.sub(rb'[\\"$`]', rb"\\\g<0>", value))
