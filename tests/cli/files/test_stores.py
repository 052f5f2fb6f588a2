"""The exports of etcd and Consul are decoded, and JSON that merely resembles them is not."""

from __future__ import annotations

import json

import pytest

from raftkv.cli.files.json_pairs import JsonRecords, Shape
from raftkv.cli.files.recognition import Stated
from raftkv.cli.files.records import Unreadable
from tests.cli.files.reading import read, read_json

HEADER = {"cluster_id": 4321243988580248700, "member_id": 18373617905855807117, "revision": 5, "raft_term": 2}
KVS = [
    {"key": "YQ==", "create_revision": 2, "mod_revision": 2, "version": 1, "value": "Wm/Dqw=="},
    {"key": "Ymlu", "create_revision": 4, "mod_revision": 4, "version": 1, "value": "/wAK", "lease": 45074376737},
    {"key": "ZGlyLw==", "create_revision": 3, "mod_revision": 3, "version": 1},
]
ETCD = {"header": HEADER, "kvs": KVS, "count": 3}
CONSUL = [
    {"key": "a", "flags": 0, "value": "Wm/Dqw=="},
    {"key": "bin", "flags": 42, "value": "/wAK"},
    {"key": "dir/", "flags": 0, "value": ""},
]
PAIRS = [(b"a", "Zoë".encode()), (b"bin", b"\xff\0\n"), (b"dir/", b"")]


@pytest.mark.parametrize(
    ("store", "text"),
    [
        ("etcd", json.dumps(ETCD, separators=(",", ":"))),
        ("etcd", json.dumps(ETCD, indent=2, sort_keys=True)),
        ("etcd", "\n".join(json.dumps({"header": HEADER, "kvs": [entry]}) for entry in KVS)),
        ("etcd", json.dumps({"count": 3, "more": False, "kvs": KVS, "header": HEADER})),
        ("etcd", json.dumps(KVS)),
        ("etcd", "\n".join(map(json.dumps, KVS))),
        ("consul", json.dumps(CONSUL, indent="\t")),
        ("consul", "\n".join(map(json.dumps, CONSUL))),
    ],
)
def test_exports_are_decoded(store: str, text: str) -> None:
    for stated in (Stated(), Stated(store)):
        pairs, how = read(text.encode(), stated)
        assert pairs == PAIRS
        assert f"({store})" in how


def test_an_empty_etcd_has_no_pairs() -> None:
    assert read(json.dumps({"header": HEADER}).encode())[0] == []


def test_what_is_not_imported_is_remarked_on() -> None:
    text = json.dumps({**ETCD, "more": True}).encode()
    plain, lease, empty, more = read_json(JsonRecords(Shape.ETCD, store="etcd"), text, 1)
    assert not plain.remark
    assert "lease" in lease.remark
    assert "--keys-only" in empty.remark
    assert (more.value, "--limit" in more.remark) == (None, True)
    entries = read_json(JsonRecords(Shape.ARRAY, store="consul"), json.dumps(CONSUL).encode())
    assert [entry.remark for entry in entries] == ["", "Consul flags are ignored", ""]


def test_similar_json_is_not_decoded() -> None:
    assert read(b'[{"key": "a", "value": "test"}]')[0] == [(b"a", b"test")]
    assert read(b'[{"key": "a", "flags": 0, "value": "a b"}]')[0] == [(b"a", b"a b")]
    assert read(b'{"header": {"a": 1}, "kvs": []}')[0] == [(b"header", b'{"a": 1}'), (b"kvs", b"[]")]
    pairs, how = read(json.dumps(CONSUL).encode(), Stated("json"))
    assert pairs[0] == (b"a", b"Wm/Dqw==")
    assert "--format consul decodes" in how


@pytest.mark.parametrize(
    ("document", "why"),
    [
        ([*CONSUL, {"key": "z", "flags": 0, "value": "a b"}], '"value" is missing or not base64'),
        ({**ETCD, "kvs": [{"key": 5}]}, '"key" is missing or not base64'),
        ({"header": HEADER, "members": []}, 'unexpected member "members" in etcdctl output'),
    ],
)
def test_damaged_exports_are_refused(document: object, why: str) -> None:
    with pytest.raises(Unreadable, match=why):
        read(json.dumps(document).encode())


def test_text_that_is_also_base64_names_the_format_that_keeps_it() -> None:
    entries = [{"key": "a", "flags": 0, "value": "true"}, {"key": "b", "flags": 0, "value": "1234"}]
    for form, text in (("json", json.dumps(entries)), ("jsonl", "\n".join(map(json.dumps, entries)))):
        assert f"--format {form} does not decode" in read(text.encode())[1]
        assert read(text.encode(), Stated(form))[0] == [(b"a", b"true"), (b"b", b"1234")]


def test_no_value_is_decoded_if_most_are_not_base64() -> None:
    entries = [{"key": "a", "flags": 0, "value": value} for value in ("true", "a b", "c d")]
    assert [value for _, value in read(json.dumps(entries).encode())[0]] == [b"true", b"a b", b"c d"]
