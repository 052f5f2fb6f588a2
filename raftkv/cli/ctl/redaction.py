"""Decides what a bug report may contain. A string is removed unless the name of its JSON member is listed here."""

import re
from hashlib import sha256

REMOVED = "[removed]"
_IDENTIFIERS = frozenset({  # addresses, random IDs, and words from a fixed vocabulary
    "addr", "address", "auth", "bypassed", "change", "cluster_id", "code", "coordinators", "damaged", "group", "groups",
    "id", "kept", "kind", "levels", "listeners", "members", "mode", "node_directory", "phase", "redis", "release",
    "repair", "replica", "request", "role", "shards", "state", "store_id", "time", "version", "via", "zone",
})  # fmt: skip
_MESSAGES = frozenset({  # RaftKV's own sentences, which may pass on an error, and so are cut at a `_QUOTATION`
    "admission", "doubles", "error", "foreign", "level_waits_for", "not_ready", "notices", "problem", "problems",
    "reason", "refusals", "slowed_by", "text", "unanswered", "unsafe", "waiting", "waits_for", "warnings",
    "without_auth",
})  # fmt: skip
_QUOTATION = re.compile(
    r"""(?<!\w)(?=b?['"])|of --tls-cert """  # errors quote all keys, values and user names
    r"|\bengine .*? (?:failed|opened): |(?:is damaged|be checked|at byte \d+): "  # RocksDB prints keys in hex
    r"|(?:failed with|task .*? failed:) \w+"  # the exception of a crash may hold anything
)


def redacted(value: object, member: str = "") -> object:
    """Return a copy of a command's JSON or a daemon's reply that has no keys, values, secrets or user names."""
    if isinstance(value, dict):  # `retention` has checksums, from which short prefixes could be guessed
        return {at: redacted(each, member if at.isdigit() else at) for at, each in value.items() if at != "retention"}
    if isinstance(value, list | tuple):
        return [redacted(each, member) for each in value]
    if not value or isinstance(value, int | float):
        return "" if value == b"" else value
    if member == "txid":  # the real ID would let the reader abort the transaction
        return sha256((value.hex() if isinstance(value, bytes) else str(value)).encode()).hexdigest()[:12]
    if isinstance(value, str) and member in _MESSAGES:
        return value[: found.end()] + REMOVED if (found := _QUOTATION.search(value)) else value
    return value if isinstance(value, str) and member in _IDENTIFIERS else REMOVED
