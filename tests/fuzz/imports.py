"""Import files. An input is a file after three bytes, which select the options, the encoding and the compression.

However a file is compressed or split, it must give the same pairs. They must survive an export and another import.
"""

import asyncio
import gzip
import json
import sys
import tempfile
from contextlib import closing

from raftkv.cli.files.compression import compression_of
from raftkv.cli.files.dialects import TEXT_HEADER, decode_text, decode_tsv, encode_text, encode_tsv
from raftkv.cli.files.framing import encode_export_end, encode_export_header
from raftkv.cli.files.json_pairs import encode_jsonl
from raftkv.cli.files.pair_file import PairFile
from raftkv.cli.files.recognition import FORMATS, Stated
from raftkv.cli.files.records import Unreadable

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

INSTRUMENTED = ("cli.files", "cli.interpreter.lines", "cli.interpreter.words")
CODEC = (
    lambda data: [data[:3], *map(json.loads, data[3:].splitlines())],
    lambda items: b"".join([*list(items)[:1], *(json.dumps(item).encode() + b"\n" for item in items[1:])]),
)

OPTIONS = (
    *(Stated(form) for form in (None, *FORMATS)),
    *(Stated(header=header) for header in (True, False)),
    Stated(key="id", value="name"),
    Stated(key="3", value="1", strips_spaces=False),
    Stated(value="1"),
    Stated(separator=";", strips_spaces=True),
)
ENCODINGS = (None, "raw", "windows-1252", "shift_jis", "utf-16", "utf-16-be", "utf-7", "iso2022_jp")
COMPRESSIONS = (lambda data: gzip.compress(data, 1, mtime=0), zstd.compress)


def seeds():
    pairs = [(b"a", b"1\n\\\xff", None), (b"b", "é ".encode(), 1_900_000_000_000)]
    tsv, text, jsonl = (
        b"".join(encode(*pair) + b"\n" for pair in pairs) for encode in (encode_tsv, encode_text, encode_jsonl)
    )
    table = 'Title\r\n\r\nid,name\r\n1,"a,""b""\nc"\r\n2,d\r\n'
    named = Stated(key="id", value="name")
    for stated, file in (
        *((Stated("tsv"), file) for file in (tsv, *(compress(tsv) * 2 for compress in COMPRESSIONS))),
        *((named, table.encode(encoding)) for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-32")),
        (Stated("csv"), b"sep=;\nkey; value; x\na; 1,5; \n"),
        (Stated("csv"), b"a|1\rb|2\r"),
        (Stated("scan"), b'a\tC:\\dir\\x0a\nb\t"b"\n'),
        (Stated("consul"), b'[{"key": "a", "flags": 1, "value": "Yg=="}]'),
    ):
        yield bytes([OPTIONS.index(stated), 0, len(file) % 2]) + file
    files = [TEXT_HEADER + b"\n" + text, jsonl, b'a\tC:\\dir\\xc3\\xa9\nb\t{"c": "\\q"}\n']
    files.append(b"%b\n%b%b\n" % (encode_export_header(), jsonl, encode_export_end(len(pairs))))
    entry = {"key": "YQ==", "create_revision": 1, "mod_revision": 2, "value": "Yg==", "lease": 1}
    for lines in (
        [{"a": 1.5, "b": None, "c": {"b64": "/w=="}}],
        [[{"key": {"$oid": "1"}, "value": [1]}, {"key": 2, "value": True}]],
        [{"header": {"cluster_id": 1}, "kvs": [entry], "more": False, "count": 1}],
        [{"key": "l", "type": "list", "length": 2, "offset": offset, "elements": ["a"]} for offset in (0, 1)],
        [{"key": "h", "type": "hash", "elements": [["f", {"b64": "/w=="}]], "expires_unix_ms": 1}],
        [{"key": "s", "type": "set", "elements": ["a"]}, {"key": "z", "type": "zset", "elements": [["a", "inf"]]}],
        [{"key": "x", "type": "stream", "last_id": "2-0", "elements": [["1-1", ["f", "v"]]]}],
    ):
        files.append("".join(f"{json.dumps(line)}\n" for line in lines).encode())
    yield from (bytes([0, 0, number]) + file for number, file in enumerate(files))
    for number, encoding in enumerate(ENCODINGS[2:], 2):
        yield bytes([0, number, 0]) + "a\t§\n".encode(encoding)


class SplitFile(PairFile):
    """Passes the text to the parser in several chunks, as happens to a file of many megabytes."""

    def _records(self, text):
        step = len(text) // 5 + 1
        for at in range(0, len(text), step):
            yield from self._reader.feed(text[at : at + step])
        yield from super()._records(b"")


async def read(kind, content, stated, from_line):
    """Return the records without their positions, or None if the file is rejected."""
    with tempfile.TemporaryFile(buffering=0) as file:
        file.write(content)
        file.seek(0)
        with closing(kind(file.fileno(), stated, from_line)) as pairs:
            try:
                await pairs.open()
                records = []
                while (more := await pairs.more()) is not None:
                    records += [record._replace(lines_read=0, end=0) for record in more]
            except Unreadable:
                return None
    return records


async def check(options, encoding, compression, content):
    stated = OPTIONS[options % len(OPTIONS)]._replace(encoding=ENCODINGS[encoding % len(ENCODINGS)])
    from_line = 1 + options // 100
    records = await read(PairFile, content, stated, from_line)
    if records:
        if compression_of(content) is None:
            content = COMPRESSIONS[compression % len(COMPRESSIONS)](content)
        assert await read(SplitFile, content, stated, from_line) == records
        pair = records[-1].key, records[-1].value or b"", records[-1].expires_ms
        assert (decode_text(encode_text(*pair)), decode_tsv(encode_tsv(*pair))[:2]) == (pair, pair[:2])
    return records


def run(data):
    return len(data) >= 3 and asyncio.run(check(*data[:3], data[3:]))
