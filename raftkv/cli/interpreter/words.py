"""The tokenizer for script and shell lines, and the quoting and escaping of bytes.

All functions are pure and work on bytes. An unknown escape or an unclosed quote is always an error, because stopping a
script is better than silently changing a value.

    Put key value
    Put "a key" 'back\\slash, taken literally'
    Put "\\x00\\xff" "two\\nlines"

A token (`Word`) is quoted only if its *first* byte is a quote. Other quotes are ordinary bytes, so `{"json":1}` needs
no quoting. Double quotes support the escapes `\\\\ \\" \\n \\r \\t \\0 \\xHH`; single quotes support none.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

SPACES = b" \t\r\n\v\f"
WORDS_SHOWN = 5
JSON_HINT = """put a JSON value in single quotes, as in '{"a": 1}'"""


class WordError(ValueError):
    """The line can't be split into words; str() is one human line with the column (from 1)."""


class UnfinishedQuote(WordError):
    """A `quote`, such as `"`, is open at the end of the line: more of it may follow on the next."""

    def __init__(self, column: int, quote: bytes) -> None:
        super().__init__(f"column {column}: this quote is never closed")
        self.quote = quote


class Word(NamedTuple):
    """One word of a line, without its quotes. One that was `quoted` is never taken for an option."""

    data: bytes
    quoted: bool = False


_URL_PASSWORD = rb"(?is)(?<=://).*(?=@)|(?<=password=).*"
"""Extends to the last `@`, because users forget to percent-encode their passwords."""

_SPACE = re.compile(rb"[ \t\r\n\v\f]*")
_BARE = re.compile(rb"[^ \t\r\n\v\f]+")
_IN_DOUBLE_QUOTES = re.compile(rb'(?:[^"\\]+|\\(?:[\\"nrt0]|x[0-9A-Fa-f]{2})){,1000}')


def split_words(line: bytes) -> list[Word]:
    """Split a line into its words. A comment isn't recognised, but split like any text. Raises WordError."""
    words: list[Word] = []
    position, end = _after(_SPACE, line, 0), len(line)
    while position < end:
        if line[position] in b"\"'":
            data, position = _quoted(line, position)
            if position < end and line[position] not in SPACES:
                is_json = begins_json(data) or any(begins_json(word.data) for word in words)
                hint = f"; {JSON_HINT}" if is_json else ""
                raise WordError(f"column {position + 1}: a space must follow the closing quote{hint}")
            words.append(Word(data, quoted=True))
        else:
            start, position = position, _after(_BARE, line, position)
            words.append(Word(line[start:position]))
        position = _after(_SPACE, line, position)
    return words


def begins_json(data: bytes) -> bool:
    """Whether a word looks like the first part of a JSON value that was split. A hash tag closes its brace."""
    return data[:1] in (b"{", b"[") and data.count(b"{") + data.count(b"[") > data.count(b"}") + data.count(b"]")


def _after(pattern: re.Pattern[bytes], line: bytes, position: int) -> int:
    """Go past everything that `pattern` matches from `position` on, and return the position behind it.

    That is `position` itself if nothing matches. The search is repeated, because the patterns with escapes match at
    most a thousand parts at once: a match of millions takes hundreds of MB. Possessive quantifiers would not, but
    before Python 3.11.5 they end in the middle of a bad escape.
    """
    while (match := pattern.match(line, position)) and match.end() > position:
        position = match.end()
    return position


def _quoted(line: bytes, start: int) -> tuple[bytes, int]:
    """Return the content of the quoted word that opens at `start`, and the position after its closing quote."""
    if line[start] == ord("'"):
        close = line.find(b"'", start + 1)
        if close < 0:
            raise UnfinishedQuote(start + 1, b"'")
        return line[start + 1 : close], close + 1
    close = _after(_IN_DOUBLE_QUOTES, line, start + 1)
    if line[close : close + 1] == b'"':
        return _unescape(line[start + 1 : close]), close + 1
    if close == len(line):
        raise UnfinishedQuote(start + 1, b'"')
    kind = line[close + 1 : close + 2]  # after a backslash that begins no escape
    if kind == b"x":
        raise WordError(f"column {close + 1}: \\x needs two hexadecimal digits")
    shown = kind.decode("ascii", "backslashreplace")
    known = '\\\\ \\" \\n \\r \\t \\0 \\xHH'
    raise WordError(f"column {close + 1}: unknown escape \\{shown}; valid escapes are {known}")


def quote_ends(line: bytes, quote: bytes) -> bool:
    """Whether a quote that is open at the beginning of a line ends in it, be it by an escape that there isn't."""
    return quote in line if quote == b"'" else _after(_IN_DOUBLE_QUOTES, line, 0) < len(line)


def _unescape(data: bytes) -> bytes:
    """Return the bytes that a text with escapes stands for, such as the content of double quotes.

    The escapes must have been checked. Python has the same ones, and decodes them at the speed of C. Only \\0 differs:
    in Python digits may follow it.
    """
    if b"\\" not in data:
        return data
    if b"\\0" in data:  # without the pairs, which stand for a backslash, every backslash begins an escape
        data = b"\\\\".join(part.replace(b"\\0", b"\\x00") for part in data.split(b"\\\\"))
    return data.decode("unicode_escape").encode("latin-1")


def is_comment_or_blank(line: bytes) -> bool:
    """Whether a line of a script holds no command: it is blank, or begins with `#`, perhaps after spaces."""
    stripped = line.strip(SPACES)
    return not stripped or stripped.startswith(b"#")


SHELL_SYNTAX = re.compile(rb"#|(?:[0-9]*|&)>|\|\|?\Z")
"""Matches the start of a word that a Unix shell takes for a comment, an output redirection, `|` or `||`."""
LIKE_SHELL_SYNTAX = re.compile(rb";|&&|\|\||\$[({]|\A[<|&$`]|[|&\\]\Z")
"""Finds further syntax anywhere in a word: a list of commands, an expansion, an input redirection or a continuation."""
_BARE_BYTES = frozenset(range(0x21, 0x7F)) - frozenset(b"\"'#-@\\")
_NAMED = {0x5C: b"\\\\", 0x22: b'\\"', 0x0A: b"\\n", 0x0D: b"\\r", 0x09: b"\\t", 0x00: b"\\0"}


def quote_word(data: bytes) -> bytes:
    """Return `data` as a word in printable ASCII that `split_words` reads back, in quotes only where needed."""
    is_syntax = SHELL_SYNTAX.match(data) or LIKE_SHELL_SYNTAX.search(data)
    if data and not is_syntax and all(byte in _BARE_BYTES for byte in data):
        return data
    parts = [_NAMED.get(byte) or (bytes((byte,)) if 0x20 <= byte < 0x7F else b"\\x%02x" % byte) for byte in data]
    return b'"' + b"".join(parts) + b'"'


_ESCAPED = [bytes((byte,)) if 0x20 <= byte < 0x7F else b"\\x%02x" % byte for byte in range(256)]
_PRINTABLE = bytes(range(0x20, 0x7F))


def escape_bytes(data: bytes) -> bytes:
    """Return `data` with every byte outside printable ASCII as `\\xHH`, which is the plain form of Scan.

    A backslash stays as it is, so the result doesn't always tell what `data` was. `-o json` does.
    """
    if not data.translate(None, _PRINTABLE):
        return data
    return b"".join([_ESCAPED[byte] for byte in data])


_EXACT = [_NAMED.get(byte, shown) if byte != 0x22 else shown for byte, shown in enumerate(_ESCAPED)]
_UNCHANGED = bytes(byte for byte in range(256) if _EXACT[byte] == bytes((byte,)))


def escape_exactly(data: bytes) -> bytes:
    """Return `data` in printable ASCII, with backslashes escaped, too. `unescape` gives it back.

    This is how the fields of an exported tsv file are written.
    """
    if not data.translate(None, _UNCHANGED):
        return data
    return b"".join([_EXACT[byte] for byte in data])


_FIELD = re.compile(rb"(?:[^\\]+|\\(?:[\\\"nrt0]|x[0-9A-Fa-f]{2})){,1000}")


def unescape(field: bytes) -> bytes:
    """Undo `escape_exactly`. The escapes are those of double quotes, and other bytes stand for themselves.

    Raises WordError.
    """
    good = _after(_FIELD, field, 0)
    if good < len(field):
        raise WordError(f"unknown escape at byte {good + 1} of {show_word(field)}; write a literal backslash as \\\\")
    return _unescape(field)


def show_words(words: Sequence[bytes]) -> str:
    """Return the first WORDS_SHOWN of `words` as text for a message."""
    return "[" + " ".join([*map(show_word, words[:WORDS_SHOWN]), *["…"] * (len(words) > WORDS_SHOWN)]) + "]"


def show_word(data: bytes, longest: int = 60) -> str:
    """Return `data` as text for a message, quoted where needed, and cut after `longest` bytes.

    The password in the URL of a Redis or Valkey server is masked.
    """
    if b"://" in data[:20] and data[:3].lower() in (b"red", b"val"):  # also with a typo in the scheme
        data = re.sub(_URL_PASSWORD, b"***", data)
    if len(data) > longest:
        return quote_word(data[:longest]).decode("ascii") + f"… ({len(data)} bytes)"
    return quote_word(data).decode("ascii")
