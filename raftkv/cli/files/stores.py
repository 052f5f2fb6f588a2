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
_CONSUL_LOCK_FLAGS = (float(0x2DDCCBC058A50C18), float(0xE0F69A2BAA414DE0))
"""Consul's API marks the keys of locks and semaphores so. An export has no other trace of their sessions."""


class Decoded(NamedTuple):
    """The pair in an entry. `value` and `refusal` are those of a `Record`."""

    key: bytes
    value: bytes | None
    refusal: str = ""


def _etcd_pair(entry: Entry) -> Decoded:
    """etcd encodes both key and value, and omits an empty value."""
    key = _base64(entry, "key")
    if entry.get("lease") not in (None, 0, "0"):
        return Decoded(key, None, "it has an etcd lease, without which it would never expire")
    return Decoded(key, _base64(entry, "value") if "value" in entry else b"")


def _consul_pair(entry: Entry) -> Decoded:
    """Consul encodes only the value."""
    name = entry.get("key")
    if type(name) is not str:
        raise Unreadable('"key" is missing or not a string')
    key, value = name.encode("utf-8", "surrogatepass"), _base64(entry, "value")
    if entry.get("session") or entry.get("Session") or entry.get("flags") in _CONSUL_LOCK_FLAGS:
        return Decoded(key, None, "it belongs to a Consul lock or session, which would never be released")
    return Decoded(key, value, "it has Consul flags, which RaftKV doesn't support" if entry.get("flags") else "")


STORES: dict[str, Callable[[Entry], Decoded]] = {"etcd": _etcd_pair, "consul": _consul_pair}
"""The decoder of an entry for each format. Raises Unreadable."""


def store_of(entries: Sequence[Entry]) -> str | None:
    """Return the format of the store that exported these entries, the first of a file; None if neither did."""
    if not entries:
        return None
    if {"key", "create_revision", "mod_revision"} <= entries[0].keys():
        return "etcd"
    if entries[0].keys() - {"namespace", "partition", "session", "Session"} != _CONSUL_MEMBERS:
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
