"""The exports of etcd and Consul are decoded, and JSON that merely resembles them is not."""

from __future__ import annotations

import json

import pytest

from raftkv.cli.files.json_pairs import JsonRecords, Shape
from raftkv.cli.files.recognition import Stated
from raftkv.cli.files.records import Incomplete, Unreadable
from tests.cli.files.reading import read, read_json

HEADER = {"cluster_id": 4321243988580248700, "member_id": 18373617905855807117, "revision": 5, "raft_term": 2}
KVS = [
    {"key": "YQ==", "create_revision": 2, "mod_revision": 2, "version": 1, "value": "Wm/Dqw=="},
    {"key": "Ymlu", "create_revision": 4, "mod_revision": 4, "version": 1, "value": "/wAK"},
    {"key": "ZGlyLw==", "create_revision": 3, "mod_revision": 3, "version": 1},
]
ETCD = {"header": HEADER, "kvs": KVS, "count": 3}
CONSUL = [
    {"key": "a", "flags": 0, "value": "Wm/Dqw=="},
    {"key": "bin", "flags": 0, "value": "/wAK"},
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
    for stated in (Stated(), Stated(store)) if store == "etcd" else (Stated(store),):
        pairs, how = read(text.encode(), stated)
        assert pairs == PAIRS
        assert f"({store})" in how


def test_an_empty_etcd_has_no_pairs() -> None:
    assert read(json.dumps({"header": HEADER}).encode())[0] == []


@pytest.mark.parametrize(
    ("store", "members", "why", "value"),
    [
        ("etcd", {"lease": 45074376737}, "etcd lease", None),
        ("etcd", {"lease": 0}, "", b"1"),
        ("consul", {"flags": 3304740253564472344}, "lock or session", None),
        ("consul", {"flags": 0xE0F69A2BAA414DE0}, "lock or session", None),
        ("consul", {"flags": 0, "session": "adf4238a"}, "lock or session", None),
        ("consul", {"flags": 42}, "Consul flags", b"1"),
    ],
)
def test_a_key_that_can_not_be_copied_exactly_is_refused(
    store: str, members: dict[str, object], why: str, value: bytes | None
) -> None:
    text = json.dumps([{"key": "YQ==", "value": "MQ==", **members}]).encode()
    (record,) = read_json(JsonRecords(Shape.ARRAY, store=store), text)
    assert (why in record.refusal, bool(record.refusal), record.value, record.remark) == (True, bool(why), value, "")


def test_a_response_that_lacks_keys_or_values_is_refused() -> None:
    with pytest.raises(Incomplete, match="--limit"):
        read(json.dumps({**ETCD, "more": True}).encode())
    keys_only = json.dumps({**ETCD, "kvs": KVS[2:]}).encode()
    with pytest.raises(Unreadable, match="--keys-only: --format etcd"):
        read(keys_only)
    assert read(keys_only, Stated("etcd"))[0] == PAIRS[2:]


def test_similar_json_is_not_decoded() -> None:
    assert read(b'[{"key": "a", "value": "test"}]')[0] == [(b"a", b"test")]
    assert read(b'[{"key": "a", "flags": 0, "value": "a b"}]')[0] == [(b"a", b"a b")]
    assert read(b'{"header": {"a": 1}, "kvs": []}')[0] == [(b"header", b'{"a": 1}'), (b"kvs", b"[]")]
    pairs, _ = read(json.dumps(CONSUL).encode(), Stated("json"))
    assert pairs[0] == (b"a", b"Wm/Dqw==")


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
        read(json.dumps(document).encode(), Stated("consul" if type(document) is list else "etcd"))


def test_text_that_is_also_base64_names_the_format_that_keeps_it() -> None:
    entries = [{"key": "a", "flags": 0, "value": "true"}, {"key": "b", "flags": 0, "value": "1234"}]
    for form, text in (("json", json.dumps(entries)), ("jsonl", "\n".join(map(json.dumps, entries)))):
        with pytest.raises(Unreadable, match=f"--format consul decodes them, --format {form} stores"):
            read(text.encode())
        assert read(text.encode(), Stated(form))[0] == [(b"a", b"true"), (b"b", b"1234")]


def test_no_value_is_decoded_if_most_are_not_base64() -> None:
    entries = [{"key": "a", "flags": 0, "value": value} for value in ("true", "a b", "c d")]
    assert [value for _, value in read(json.dumps(entries).encode())[0]] == [b"true", b"a b", b"c d"]
