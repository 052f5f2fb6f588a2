"""The request parser: reads RESP arrays of bulk strings and inline commands in the same way as Redis.

There are two parsing paths, which produce the same commands:

- `_strict` handles all input, and decides what is an error.
- `_quick` handles complete requests in the canonical form that clients send, and is several times as fast.

hiredis must not parse requests. It is designed for replies: it accepts input that Redis rejects, and allocates memory
for as many items as the sender declares.
"""

from __future__ import annotations

import re
from typing import Final

from raftkv.protocol.runtime.long_work import note_work
from raftkv.protocol.transport.holdings import add_piece

BULK_BYTES_MAX: Final = 16 * 1024 * 1024
"""How long one argument may be: far more than a value may. So a command can refuse a value that is too large, and the
connection goes on. An argument above this limit is an error of the protocol, which ends the connection."""
REQUEST_BYTES_MAX: Final = 32 * 1024 * 1024
"""How much memory one request may take: its bytes, and ARGUMENT_COST_BYTES for each argument."""
ARGUMENTS_MAX: Final = 128 * 1024
"""How many arguments a request may have. No command needs more: to read so many keys takes a tenth of a second."""
INLINE_BYTES_MAX: Final = 64 * 1024
HEADER_BYTES_MAX: Final = 64 * 1024
ARGUMENT_COST_BYTES: Final = 48
"""How much memory Python needs for an argument besides its bytes."""

QUICK_BYTES_MAX: Final = 1024 * 1024
"""The largest chunk that `_quick` gets. It checks no limits, because no request that it accepts can exceed one."""
_SHORT_BYTES: Final = 512
_BULKS: Final = [b"$%d" % length for length in range(_SHORT_BYTES)]
"""The line before an argument, by the argument's length: `$3` for 3 bytes."""
_SHORT: Final = {line: length for length, line in enumerate(_BULKS)}
"""The argument's length, by the line before it: the reverse of `_BULKS`."""
_COUNTS: Final = {b"*%d" % count: count for count in range(1, 1000)}
"""The number of a request's arguments, by its first line: `*2` for GET and a key."""

_BLANK: Final = b" \t\n\r\x0b\x0c\x00"
_ESCAPES: Final = {ord("n"): 10, ord("r"): 13, ord("t"): 9, ord("b"): 8, ord("a"): 7}
_HEX: Final = b"0123456789abcdefABCDEF"

Request = list[bytes]


class ProtocolError(Exception):
    """The bytes are no request. The text is Redis' own, without `ERR Protocol error: ` before it."""


class Parser:
    """Parses what one connection receives. Once `error` is set, no more requests come out."""

    __slots__ = ("_arguments", "_budget", "_held", "_missing", "_pieces", "_wanted", "error")

    def __init__(self) -> None:
        self._pieces: list[bytes] = []
        self._held = 0
        self._wanted = 0
        """How many bytes an unfinished argument needs: before they are there, it makes no sense to parse it again."""
        self._arguments: Request = []
        self._missing = 0
        """How many arguments of the current request haven't come yet; 0 between two requests."""
        self._budget = 0
        """How much more memory the current request may take, of REQUEST_BYTES_MAX."""
        self.error: ProtocolError | None = None

    @property
    def held_bytes(self) -> int:
        """The memory that an unfinished request takes."""
        return self._held + (REQUEST_BYTES_MAX - self._budget if self._missing else 0)

    def feed(self, data: bytes) -> list[Request]:
        """Take in `data`, and return the requests that it completes, without empty ones: Redis ignores those, too."""
        if self.error is not None:
            return []
        if self._pieces:
            add_piece(self._pieces, data)
            self._held += len(data)
            if self._held < self._wanted:
                return []
            data = b"".join(self._pieces)
            self._pieces.clear()
            self._held = 0
        requests: list[Request] = []
        if not self._missing and len(data) <= QUICK_BYTES_MAX:
            data = _quick(data, requests)
            if len(data) == 0:
                return requests
        try:
            position = self._strict(data, requests)
        except ProtocolError as error:
            self.error = error.with_traceback(None)
            return requests
        if position < len(data):
            rest = data[position:] if position else data
            self._pieces.append(rest)
            self._held = len(rest)
        return requests

    def _strict(self, data: bytes, requests: list[Request]) -> int:
        """Append the whole requests in `data` to `requests`, and return how much of `data` is parsed.

        If the last request is unfinished, its whole arguments are parsed and kept for the next call. Raise
        ProtocolError.
        """
        position, size = 0, len(data)
        self._wanted = 0
        while position < size:
            if self._missing:
                position = self._short_bulks(data, position)
                if self._missing and position == size:
                    return position
                end = self._bulk(data, position) if self._missing else position
            elif data[position] == 42:
                count, end = _header(data, position, "mbulk count", "invalid multibulk length", ARGUMENTS_MAX)
                if end > 0:
                    self._missing, self._arguments, self._budget = max(count, 0), [], REQUEST_BYTES_MAX
            else:
                end = self._inline(data, position)
            if end < 0:
                return position
            position = end
            if not self._missing and self._arguments:
                requests.append(self._arguments)
                self._arguments = []
        return position

    def _inline(self, data: bytes, start: int) -> int:
        newline = data.find(b"\n", start, start + INLINE_BYTES_MAX + 1)
        if newline < 0:
            if len(data) - start > INLINE_BYTES_MAX:
                raise ProtocolError("too big inline request")
            return -1
        words = split_words(data[start:newline])
        if words is None:
            raise ProtocolError("unbalanced quotes in request")
        self._arguments = words
        return newline + 1

    def _short_bulks(self, data: bytes, at: int) -> int:
        """Parse the arguments from `at` on that are short and whole. Return where the first other one begins.

        For each of them this is much faster than `_bulk`.
        """
        missing, budget, size = self._missing, self._budget, len(data)
        add, find, short = self._arguments.append, data.find, _SHORT
        while missing:
            end = find(b"\r", at, at + 5)
            length = short.get(data[at:end], -1) if end > 0 else -1
            after = end + length + 4
            if length < 0 or after > size or budget < length + ARGUMENT_COST_BYTES:
                break
            add(data[end + 2 : after - 2])
            budget -= length + ARGUMENT_COST_BYTES
            missing -= 1
            at = after
            note_work()
        self._missing, self._budget = missing, budget
        return at

    def _bulk(self, data: bytes, at: int) -> int:
        if data[at] != 36:
            raise ProtocolError(f"expected '$', got '{_printable(data[at])}'")
        length, body = _header(data, at, "bulk count", "invalid bulk length", BULK_BYTES_MAX)
        if body < 0:
            return -1
        if length < 0:
            raise ProtocolError("invalid bulk length")
        if self._budget < length + ARGUMENT_COST_BYTES:
            raise ProtocolError(f"the request has more than {REQUEST_BYTES_MAX} bytes")
        end = body + length + 2
        if end > len(data):
            self._wanted = end - at
            return -1
        self._budget -= length + ARGUMENT_COST_BYTES
        self._arguments.append(data[body : body + length])
        self._missing -= 1
        note_work(length)
        return end


def _quick(data: bytes, requests: list[Request]) -> bytes:
    """Append the leading requests that are canonical and have no CRLF in an argument. Return the rest of `data`."""
    lines = data.split(b"\r\n")
    start, last = 0, len(lines) - 1
    while start < last:
        at = start + 1
        end = at + 2 * _COUNTS.get(lines[start], last)
        if end > last:
            break
        while at < end:
            length = len(lines[at + 1])
            if lines[at] != (_BULKS[length] if length < _SHORT_BYTES else b"$%d" % length):
                break
            at += 2
        if at < end:
            break
        requests.append(lines[start + 2 : end : 2])
        start = end
    return lines[last] if start == last else b"\r\n".join(lines[start:]) if start else data


def _header(data: bytes, start: int, what: str, invalid: str, most: int) -> tuple[int, int]:
    """Parse the line at `start`, such as `*2` or `$5`. Return (its number, the position of the next line).

    The position is -1 if the line isn't whole yet. Raise ProtocolError if the line has no number, or one above `most`.
    `what` and `invalid` are for the error's text.
    """
    end = data.find(b"\r", start, start + HEADER_BYTES_MAX)
    if end < 0 or end + 1 >= len(data):
        if len(data) - start > HEADER_BYTES_MAX:
            raise ProtocolError(f"too big {what} string")
        return 0, -1
    number = parse_int(data[start + 1 : end])
    if number is None or number > most:
        raise ProtocolError(invalid)
    return number, end + 2


_INT: Final = re.compile(rb"-?[1-9][0-9]{0,18}|0")


def parse_int(text: bytes) -> int | None:
    """Parse a signed 64-bit number as Redis writes it: no plus, no leading zeros, no blanks. None if it isn't one."""
    if _INT.fullmatch(text) is None:
        return None
    number = int(text)
    return number if -(1 << 63) <= number < 1 << 63 else None


def _printable(byte: int) -> str:
    return chr(byte) if 32 <= byte < 127 else f"\\x{byte:02x}"


def split_words(line: bytes) -> Request | None:
    """Return the arguments of an inline command, with quotes and escapes resolved; None if its quotes are wrong."""
    words: Request = []
    at, size = 0, len(line)
    while True:
        while at < size and line[at] in _BLANK:
            at += 1
        if at == size:
            return words
        word = bytearray()
        while at < size and line[at] not in _BLANK:
            byte = line[at]
            if byte not in b"\"'":
                word.append(byte)
                at += 1
                continue
            after = _quoted(line, at + 1, byte, word)
            if after is None or (after < size and line[after] not in _BLANK):
                return None
            at = after
        words.append(bytes(word))


def _quoted(line: bytes, at: int, quote: int, word: bytearray) -> int | None:
    """Append the text from `at` up to the closing quote to `word`, with escapes resolved.

    Return the position behind the quote, or None if there is none.
    """
    size = len(line)
    while at < size:
        byte = line[at]
        if byte == quote:
            return at + 1
        if byte != ord("\\") or at + 1 >= size:
            word.append(byte)
            at += 1
        elif quote == ord("'"):
            escaped = line[at + 1] == quote
            word.append(quote if escaped else byte)
            at += 2 if escaped else 1
        elif line[at + 1] == ord("x") and at + 3 < size and line[at + 2] in _HEX and line[at + 3] in _HEX:
            word.append(int(line[at + 2 : at + 4], 16))
            at += 4
        else:
            word.append(_ESCAPES.get(line[at + 1], line[at + 1]))
            at += 2
    return None
