"""Chooses the format of a file: by `--format`, or else by a RaftKV header, the file's name, or its first part.

Nothing is guessed. If two readings give different data, the file is rejected, and the error names the options that
select one.
"""

from __future__ import annotations

import re
from typing import Any, NamedTuple

from raftkv.cli.files.dialects import DECODERS, UNDECLARED, LineRecords, begins_text, has_expiry
from raftkv.cli.files.documents import DOCUMENTS, DocumentRecords, is_document
from raftkv.cli.files.framing import ExportRecords, begins_export, begins_resumed_export
from raftkv.cli.files.json_collections import is_collection
from raftkv.cli.files.json_pairs import JsonRecords, Shape, first_objects
from raftkv.cli.files.records import EXPIRES, RecordReader, Unreadable
from raftkv.cli.files.stores import STORES, store_of
from raftkv.cli.files.tables import (
    Layout,
    TableRecords,
    first_rows,
    has_spaces_after,
    layout_of,
    likely_header,
    name_of,
    separator_of,
)
from raftkv.cli.interpreter.words import show_word

FORMATS = ("tsv", "text", "jsonl", "json", "csv", "scan", *STORES, *DOCUMENTS)
SAMPLED_OBJECTS = 100

_EXTENSIONS = {
    **{form.encode(): form for form in ("tsv", "csv", "json", "jsonl", *DOCUMENTS)},
    b"ndjson": "jsonl",
    b"yml": "yaml",
}


class Stated(NamedTuple):
    """What the user has said about a file. What is None or empty has to be recognised."""

    form: str | None = None
    encoding: str | None = None
    separator: str | None = None
    key: str = ""
    value: str = ""
    header: bool | None = None
    strips_spaces: bool | None = None
    whole_record: bool = False
    trusts_end: bool = False

    @property
    def is_table(self) -> bool:
        """Whether something was said that only a table has."""
        return bool(
            self.separator or self.key or self.value or self.header is not None or self.strips_spaces is not None
        )


class FirstPart(NamedTuple):
    """The text that a file begins with, or all of it. `line_end` is that of its `Decoder`."""

    text: bytes
    is_whole: bool
    line_end: str = "\n"

    def lines(self) -> list[bytes]:
        """Return the complete lines that aren't blank, without their ends."""
        text = self.text if self.is_whole else self.text[: self.text.rfind(b"\n") + 1] or self.text
        return [line.removesuffix(b"\r") for line in text.split(b"\n") if line.strip(b" \r")]


class Reading(NamedTuple):
    """What reads a file, and a text that tells the user `how`. If it `checks_end`, it refuses a truncated file."""

    reader: RecordReader
    how: str
    checks_end: bool = False


def form_named(path: bytes) -> str | None:
    """Return the format that a file's name selects, if any."""
    name = re.sub(rb"\.(gz|zst)\Z", b"", path.rpartition(b"/")[2].lower())
    _, dot, extension = name.rpartition(b".")
    return _EXTENSIONS.get(extension if dot else b"") or ("env" if name.startswith(b".env.") else None)


def is_recognisable(text: bytes, stated: Stated) -> bool:
    """Return whether the beginning of a file has enough complete records to show its format."""
    if b"\n" not in text.lstrip():
        return False
    if stated.form or stated.is_table or not _begins_json(text) or begins_export(text):
        return True
    objects, _ = first_objects(text.decode("utf-8", "replace"), 2)
    return len(objects) == 2 or any(map(_is_record, objects))


def recognise(part: FirstPart, stated: Stated, from_line: int = 1, named: str | None = None) -> Reading:
    """Return how to read a file whose name selects the format `named`. Raises Unreadable if it is ambiguous."""
    if begins_export(part.text):
        if stated.form not in (None, "jsonl"):
            raise Unreadable(f"the file is a RaftKV export in JSON Lines: omit --format {stated.form}")
        lines = _json_reading(part, stated._replace(form="jsonl"), from_line).reader
        return Reading(ExportRecords(lines), "a RaftKV export", not begins_resumed_export(part.text))
    form = stated.form or _form_of(part, stated, named)
    if form == "csv":
        separator = stated.separator or ("\t" if named == "tsv" and not stated.form else None)
        layout = _layout_of(part, stated._replace(separator=separator), from_line)
        return Reading(TableRecords(layout, from_line), _described(layout))
    if form not in DECODERS and form not in DOCUMENTS:
        return _json_reading(part, stated, from_line, is_lines=form == "jsonl")
    if stated.is_table:
        raise Unreadable(
            f"--format {form} has no header or selectable columns: omit those options, or use --format csv"
        )
    if form in DOCUMENTS:
        if from_line > 1:
            raise Unreadable(f"{form} files are read whole: omit --from-line")
        return Reading(DocumentRecords(form), DOCUMENTS[form])
    if form == UNDECLARED and (header := likely_header(part.text, is_whole=part.is_whole)) >= max(1, from_line):
        raise Unreadable("this line may be a header or data: --header skips it, --format tsv stores it", header)
    return Reading(LineRecords(form, from_line, trusts_end=stated.trusts_end), _LINES[form])


_LINES = {
    "tsv": "KEY<TAB>VALUE per line (tsv)",
    UNDECLARED: "KEY<TAB>VALUE per line (tsv)",
    "text": "KEY<TAB>VALUE per line (text)",
    "scan": "KEY<TAB>VALUE per line, with literal backslashes (scan)",
}
_JSON = re.compile(rb'\s*(?:\{\s*(?:"|\}|\Z)|\[\s*(?:[\[{"\]]|\Z))')
_PAIR_HEADER = re.compile(rb'(?i)"?key"?[,;|\t] ?"?value"?')
_MAY_BEGIN_DOCUMENT = re.compile(rb"=|:\s|:\Z|\A\s*(?:#|\[|---)")
"""Spares other files the time that it takes to load three parsers."""


def _begins_json(text: bytes) -> bool:
    return bool(_JSON.match(text)) and b"\t" not in text.lstrip(b" \r\n").partition(b"\n")[0]  # a key may begin so


def _form_of(part: FirstPart, stated: Stated, named: str | None) -> str:
    """Return the format of a file without --format. `json` stands for any shape."""
    lines, is_json = part.lines(), _begins_json(part.text)
    if not lines:
        raise Unreadable("the input is empty, as after a failed export: if that is intended, specify --format")
    if begins_text(lines[0]):
        return "text"
    if named in ("json", "jsonl"):
        return named
    if is_json and named in ("csv", "yaml"):
        raise Unreadable(f"the file is named like {named}, but begins like JSON: specify --format")
    if named in DOCUMENTS and not stated.is_table:
        return named
    if lines[0].startswith(b"```") and b"\t" not in lines[0]:
        raise Unreadable("the file begins with a Markdown code fence: remove the ``` lines", 1)
    if is_json and named is None:
        return "json"
    if any(map(has_expiry, lines)):
        return "text"
    has_tabs = b"\t" in part.text
    # An export that is named like a table must not lose its escapes and quotes.
    if stated.is_table or (
        named == "csv" and not (has_tabs and separator_of(part.text, is_whole=part.is_whole) == "\t")
    ):
        return "csv"
    if _PAIR_HEADER.fullmatch(lines[0]) and (named == "csv" or (named is None and b"\t" not in lines[0])):
        return "csv"
    if named is None and _MAY_BEGIN_DOCUMENT.search(lines[0].partition(b"\t")[0]):
        text = part.text if part.is_whole else part.text[: part.text.rfind(b"\n") + 1]
        if form := next((form for form in DOCUMENTS if is_document(form, text)), None):
            raise Unreadable(f"no file name selects a format: specify --format; --format {form} can read this text")
    if named is None and not has_tabs:
        raise Unreadable("no file name selects a format: specify --format, such as --format csv for a table")
    return UNDECLARED


# ---- JSON

_ETCD_RESPONSE = re.compile(
    r'\{\s*(?:"(?:count|more)"\s*:[^,{]*,\s*)*'
    r'(?:"header"\s*:\s*\{[^{}]*"cluster_id"|"kvs"\s*:\s*\[\s*\{[^{}]*"mod_revision")'
)
_PRINTED_MEMBERS = {"key", "value", "version", EXPIRES}
"""Those of a pair that RaftKV prints."""


def _is_record(found: dict[str, Any]) -> bool:
    return {"key", "value"} <= found.keys() or is_collection(found)


def _json_reading(part: FirstPart, stated: Stated, from_line: int, *, is_lines: bool = True) -> Reading:
    if stated.separator or stated.header is not None or stated.strips_spaces is not None:
        raise Unreadable("the file is JSON, so the header and separator options do not apply")
    if stated.form in STORES and stated.is_table:
        raise Unreadable(f"--format {stated.form} has no selectable members: omit --key and --value")
    text = part.text.decode("utf-8", "replace").strip()
    objects, rest = first_objects(text, SAMPLED_OBJECTS)
    is_response = _ETCD_RESPONSE.match(text) is not None
    exporter = "etcd" if is_response else store_of(objects)
    store = stated.form if stated.form in STORES else None if stated.form or stated.is_table else exporter
    if store and not stated.form:
        _check_store(store, text)
    if text.startswith("["):
        shape = Shape.ARRAY
    elif store == "etcd" and (is_response or store_of(objects) != "etcd"):
        shape = Shape.ETCD
    elif store or is_lines or stated.is_table:
        shape = Shape.OBJECTS
    elif stated.form == "json":
        shape = Shape.MEMBERS
    elif not objects:  # broken, or longer than any pair
        is_record = part.is_whole or "\n{" in text or re.match(r'\{\s*"key"\s*:', text)
        shape = Shape.OBJECTS if is_record else Shape.MEMBERS
    else:
        shape = _shape_of_only(objects[0]) if len(objects) == 1 and not rest and part.is_whole else Shape.OBJECTS
    value = None if stated.whole_record else stated.value or "value"
    reader = JsonRecords(shape, stated.key or "key", value, from_line, store)
    form = f", decoded from base64 ({store})" if store else " (jsonl)" if shape is Shape.OBJECTS else " (json)"
    return Reading(reader, shape.value + form, shape is not Shape.OBJECTS)


def _check_store(store: str, text: str) -> None:
    """Refuse JSON that only resembles a complete export of the store."""
    if store == "consul":
        plain = "json" if text.startswith("[") else "jsonl"
        raise Unreadable(f"the values may be base64: --format consul decodes them, --format {plain} stores the text")
    if '"key"' in text and '"value"' not in text:
        raise Unreadable("no entry has a value, as with etcdctl's --keys-only: --format etcd stores empty values")


def _shape_of_only(found: dict[str, Any]) -> Shape:
    """Return the shape of a file that is one object."""
    if not _is_record(found):
        return Shape.MEMBERS
    if is_collection(found) or found.keys() <= _PRINTED_MEMBERS:
        return Shape.OBJECTS
    raise Unreadable('the object is ambiguous: --format json stores each member, --format jsonl only "value" as "key"')


# ---- tables

_SEPARATOR_LINE = re.compile(rb"(?i)sep=([,;\t|])\r?\n")


def _layout_of(part: FirstPart, stated: Stated, from_line: int) -> Layout:
    """Find out how a table has its pairs. Its first line may say what separates the fields, as Excel understands it."""
    said = _SEPARATOR_LINE.match(part.text)
    rest = part.text[said.end() :] if said else part.text
    separator = stated.separator or (said[1].decode() if said else separator_of(rest, is_whole=part.is_whole))
    if separator is None:
        if b"\r" in rest.partition(b"\n")[0].rstrip(b"\r"):
            raise Unreadable("a mix of CR (classic Mac OS) and LF line ends is not supported: save with LF or CRLF")
        raise Unreadable("no field separator found: the file needs at least two columns")
    strips_spaces = has_spaces_after(rest, separator) if stated.strips_spaces is None else stated.strips_spaces
    rows = first_rows(part.text, separator, is_whole=part.is_whole, skips_spaces=strips_spaces)
    layout = layout_of(
        rows[1:] if said else rows,
        separator,
        key=stated.key,
        value=stated.value,
        header=stated.header,
        from_line=from_line,
        whole_record=stated.whole_record,
    )
    if strips_spaces and stated.strips_spaces is None:
        header = part.text.split(b"\n")[layout.header_line - 1] if layout.names else b""
        if not has_spaces_after(header, separator):  # in a header they can only be padding
            raise Unreadable(
                f"a space follows every {name_of(separator)}: --spaces strip removes them, --spaces keep stores them"
            )
    header_line = max(layout.header_line, 1 if said else 0)
    return layout._replace(skips_spaces=strips_spaces, header_line=header_line, line_end=part.line_end)


def _described(layout: Layout) -> str:
    """Return how a table is read."""

    def column(at: int) -> str:
        return show_word(layout.names[at].encode("utf-8", "surrogateescape")) if at < len(layout.names) else str(at + 1)

    spaces = "; leading spaces are removed" if layout.skips_spaces else ""
    table = f"a table with {name_of(layout.separator)}s (csv), key from column {column(layout.key)}"
    if layout.whole_record:
        return f"{table}, each row as a JSON object{spaces}"
    header = "a header" if layout.names else "no header"
    return f"{table}, value from column {column(layout.value)}, {header}{spaces}"
