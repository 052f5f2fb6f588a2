"""Configuration files: `env`, `toml` and `yaml`. They are parsed whole, so a malformed one stores nothing."""

from __future__ import annotations

import math
from collections.abc import Iterator

from raftkv.cli.files.env import read_env
from raftkv.cli.files.nested import read_toml, read_yaml
from raftkv.cli.files.records import Record, Unreadable, check_keys

DOCUMENT_BYTES_MAX = 4 << 20

DOCUMENTS = {
    "env": "NAME=VALUE per line (env)",
    "toml": "a TOML document, with nested names joined by / (toml)",
    "yaml": "a YAML document, with nested names joined by / (yaml)",
}
_READERS = {"env": read_env, "toml": read_toml, "yaml": read_yaml}


def is_document(form: str, text: bytes) -> bool:
    """Return whether a text is valid in a format, and has pairs."""
    document = DocumentRecords(form)
    try:
        document.feed(text)
        return any(document.end())
    except Unreadable:
        return False


class DocumentRecords:
    """Collects the text of a document, and yields its records at the end."""

    def __init__(self, form: str) -> None:
        self.line = 0
        self.keys_max = math.inf
        self._form = form
        self._text = bytearray()

    def feed(self, text: bytes) -> Iterator[Record]:
        self._text += text
        if len(self._text) > DOCUMENT_BYTES_MAX:
            raise Unreadable(f"{self._form} files are limited to {DOCUMENT_BYTES_MAX >> 20} MiB: split this one")
        return iter(())

    def end(self) -> Iterator[Record]:
        text = self._text.decode("utf-8", "surrogateescape").replace("\r\n", "\n")
        records, keys = [], set()
        try:
            for record in _READERS[self._form](text):
                records.append(record)
                keys.add(record.key)
                check_keys(len(keys), self.keys_max)
            return iter(records)
        except Unreadable as error:
            raise Unreadable(f"{error}{_pasting_hint(text, error.line)}", error.line) from None
        except UnicodeError:
            raise Unreadable(f"the file is not valid Unicode, as {self._form} requires: check --encoding") from None


def _pasting_hint(text: str, line: int) -> str:
    """Name what a web page or a chat may have left on the line of an error, or on the one before it."""
    for number, found in enumerate(text.split("\n", line)[:line][-2:], max(1, line - 1)):
        if found.startswith("```"):
            return "; remove the ``` lines of the Markdown code fence"
        if "\xa0" in found:
            return f"; line {number} contains a no-break space (U+00A0)"
    return ""
