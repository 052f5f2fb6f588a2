"""Multi-line commands in scripts: a quote that is open at the end of a line continues on the next, as in the shell."""

from __future__ import annotations

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.lines import LINE_BYTES_MAX
from raftkv.cli.interpreter.words import UnfinishedQuote, quote_ends


class OpenQuote:
    """The lines of such a command so far. `error` says what is wrong if the script ends here."""

    def __init__(self, line: bytes, error: UnfinishedQuote) -> None:
        self.error = error
        self.first = line
        self._lines = [_with_plain_end(line)]
        self._size_bytes = len(line)

    def add(self, line: bytes) -> bytes | None:
        """Add a line, and return the whole text if the quote ends in it; None if it doesn't.

        Raises UsageError if the text is too long. It does so only at the end of the quote: what stands in a quote must
        never be taken for a command.
        """
        self._size_bytes += len(line)
        if self._size_bytes > LINE_BYTES_MAX:
            self._lines.clear()
        else:
            self._lines.append(_with_plain_end(line))
        if not quote_ends(line, self.error.quote):
            return None
        if self._size_bytes > LINE_BYTES_MAX:
            raise UsageError(f"a command is longer than {LINE_BYTES_MAX} bytes")
        return b"".join(self._lines)


def _with_plain_end(line: bytes) -> bytes:
    """Return the line with a plain line end: an editor on Windows may have made all of them longer."""
    return line[:-2] + b"\n" if line.endswith(b"\r\n") else line
