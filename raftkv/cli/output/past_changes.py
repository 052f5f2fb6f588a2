"""How Changes prints a past change, and what it replaced."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from raftkv.cli.files.dialects import readable
from raftkv.cli.output.forms import KEY_COLUMNS, LINE_END, Forms, PairRow, cell, json_bytes

if TYPE_CHECKING:
    from raftkv.client.undo.changes import PastChange


def _time(change: PastChange) -> str:
    from raftkv.protocol.timestamps import format_exact

    return format_exact(round(change.time * 1e6))


def _remark(change: PastChange) -> str:
    if change.replaced != "string":
        return f"({change.replaced.replace('_', ' ')})"
    return "" if change.old_ttl_s is None else f"(TTL {math.ceil(change.old_ttl_s)} s)"


def _line(change: PastChange) -> list[bytes]:
    fields = [_time(change).encode(), change.kind.encode(), readable(change.key), b"%d" % change.old_version]
    remark = _remark(change).encode()
    return [b"\t".join([*fields, readable(change.old_value or b""), *([remark] if remark else [])])]


def _row(change: PastChange) -> list[str]:
    start = f"{_time(change)}  {change.kind:<6}  "
    old = " ".join(filter(None, ("was", f"v{change.old_version}" if change.old_version else "", _remark(change))))
    value = "" if change.old_value is None else f": {cell(change.old_value, LINE_END)}"
    return [PairRow((start + cell(change.key), old + value), (len(start) + KEY_COLUMNS, 0))]


def _object(change: PastChange) -> Mapping[str, Any]:
    return {
        "time": _time(change),
        "event": change.kind,
        "key": json_bytes(change.key),
        "revision": change.revision,
        "replaced": change.replaced,
        "old_version": change.old_version,
        "old_value": None if change.old_value is None else json_bytes(change.old_value),
        "old_ttl_s": change.old_ttl_s,
    }


PAST_CHANGES = Forms(plain=_line, json=_object, table=_row)
