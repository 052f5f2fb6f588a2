"""The JSON entries that other key-value stores export: `etcdctl get -w json` and `consul kv export`.

Both encode bytes as base64, so reading them as plain JSON would store the encoding instead of the data.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from raftkv.cli.files.records import Unreadable

Entry = Mapping[str, Any]
_CONSUL_MEMBERS = {"key", "flags", "value"}


class Decoded(NamedTuple):
    """The pair in an entry, and a `remark` if something in the entry is not imported."""

    key: bytes
    value: bytes
    remark: str


def _etcd_pair(entry: Entry) -> Decoded:
    """etcd encodes both key and value, and omits an empty value."""
    key = _base64(entry, "key")
    if "value" not in entry:
        return Decoded(key, b"", "an etcd entry has no value (it is empty, or --keys-only was given): read as empty")
    remark = "an etcd lease is ignored: its key will not expire" if entry.get("lease") else ""
    return Decoded(key, _base64(entry, "value"), remark)


def _consul_pair(entry: Entry) -> Decoded:
    """Consul encodes only the value."""
    key = entry.get("key")
    if type(key) is not str:
        raise Unreadable('"key" is missing or not a string')
    remark = "Consul flags are ignored" if entry.get("flags") else ""
    return Decoded(key.encode("utf-8", "surrogatepass"), _base64(entry, "value"), remark)


STORES: dict[str, Callable[[Entry], Decoded]] = {"etcd": _etcd_pair, "consul": _consul_pair}
"""The decoder of an entry for each format. Raises Unreadable."""


def store_of(entries: Sequence[Entry]) -> str | None:
    """Return the format of the store that exported these entries, the first of a file; None if neither did."""
    if not entries:
        return None
    if {"key", "create_revision", "mod_revision"} <= entries[0].keys():
        return "etcd"
    if entries[0].keys() - {"namespace", "partition"} != _CONSUL_MEMBERS:
        return None
    encoded = sum(_decoded(entry.get("value")) is not None for entry in entries)
    return "consul" if 2 * encoded > len(entries) else None  # one damaged value must not hide the format


def _base64(entry: Entry, name: str) -> bytes:
    data = _decoded(entry.get(name))
    if data is None:
        advice = "to skip decoding, import the whole file with --format json or --format jsonl"
        raise Unreadable(f'"{name}" is missing or not base64 ({advice})')
    return data


def _decoded(text: Any) -> bytes | None:
    try:
        return base64.b64decode(text, validate=True)
    except (TypeError, ValueError):
        return None
