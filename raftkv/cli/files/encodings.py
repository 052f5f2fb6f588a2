"""Transcodes text from any encoding to UTF-8.

A byte-order mark takes precedence over the encoding that the user specified. This uses the incremental decoders of
`codecs`, because `io.TextIOWrapper` would block the event loop on a slow pipe, and can't locate an invalid byte.
"""

from __future__ import annotations

import codecs
from collections.abc import Iterator

from raftkv.cli.files.records import Unreadable

RAW = "raw"
"""The encoding of those who want the bytes as they are."""

_MARKS = (  # the longer ones first: that of UTF-16 begins that of UTF-32
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def check_encoding(name: str) -> str:
    """Return the name of an encoding if it is one of text. Raises ValueError."""
    try:
        is_known = name.lower() == RAW or codecs.lookup(name)._is_text_encoding
    except LookupError:
        is_known = False
    if not is_known:
        raise ValueError(f"{name!r} is not a known encoding; use utf-8, utf-16, windows-1252, shift_jis, … or raw")
    return name.lower()


class Decoder:
    """Turns the parts of a text into UTF-8.

    `start` is its beginning, of at least four bytes if it has so many. `encoding` is the one that was given, if any,
    and `default` the one of a text without a byte-order mark.

    Where all line ends are carriage returns, as old Macs write them, they become line feeds, and `line_end` is `\\r`.
    """

    def __init__(self, start: bytes, encoding: str | None, default: str = "utf-8") -> None:
        marked = next((name for mark, name in _MARKS if start.startswith(mark)), None)
        self._name = RAW if encoding == RAW else marked or encoding or default
        if self._name == "utf-8" and _is_wide(start):
            raise Unreadable("the file looks like UTF-16 without a byte-order mark: specify --encoding utf-16-le")
        self._decoder = None if self._name == RAW else codecs.getincrementaldecoder(self._name)()
        self._line, self._column = 1, 1
        self._is_first = True
        self.line_end = "\r" if self._decoder and b"\r" in start and b"\n" not in start else "\n"

    def feed(self, data: bytes, *, is_last: bool = False) -> Iterator[bytes]:
        """Yield the text of `data`. Raises Unreadable at a byte that is no text, after what stands before it."""
        if self._decoder is None:
            yield data.removeprefix(codecs.BOM_UTF8) if self._is_first else data
            self._is_first = False
            return
        try:
            text, problem = _valid_prefix(self._decoder, data, is_last)
        except UnicodeError as error:
            raise Unreadable(f"the file is not valid {self._name}: {error}") from None
        text = text.replace(self.line_end, "\n")
        yield text.encode("utf-8", "surrogatepass")
        self._count(text)
        if problem is not None:
            raise Unreadable(self._problem(problem), self._line)

    def _count(self, text: str) -> None:
        lines = text.count("\n")
        self._line += lines
        self._column = len(text) - text.rfind("\n") if lines else self._column + len(text)

    def _problem(self, error: UnicodeDecodeError) -> str:
        found = error.object[error.start]
        name = "UTF-8" if error.encoding == "utf-8" else self._name
        advice = f"--encoding {'windows-1252' if self._name == 'utf-8' else 'utf-8'}"
        is_cut = error.reason in ("unexpected end of data", "truncated data")
        cause = ", perhaps because the file is truncated" if is_cut else ""
        return (
            f"column {self._column}: the byte 0x{found:02x} is not valid {name}{cause}: specify the encoding, "
            f"such as {advice}, or import the bytes unchanged with --encoding {RAW}"
        )


def _valid_prefix(
    decoder: codecs.IncrementalDecoder, data: bytes, is_last: bool
) -> tuple[str, UnicodeDecodeError | None]:
    """Return the text before the first invalid byte, and the error if there is one."""
    state = decoder.getstate()  # in ISO 2022, earlier chunks select the character set
    try:
        return decoder.decode(data, is_last), None
    except UnicodeDecodeError as error:
        decoder.setstate(state)
        return decoder.decode(data[: error.start - len(error.object)]), error


def _is_wide(start: bytes) -> bool:
    """Whether every other byte is 0, as in UTF-16 of a language with Latin letters."""
    pairs = len(start) // 2
    return pairs >= 4 and any(start[at::2].count(0) > 0.7 * pairs and start[1 - at :: 2].count(0) == 0 for at in (0, 1))
