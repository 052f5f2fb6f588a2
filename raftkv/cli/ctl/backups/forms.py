"""The output formats of Backup, Backups and Restore."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from raftkv.cli.output.forms import Forms, OutputLines, as_typed, json_bytes, printable
from raftkv.cli.output.results import Done, size_text

if TYPE_CHECKING:
    from raftkv.backup.preview import Change


def _backup_line(backup: Mapping[str, Any] | str) -> list[str]:
    if isinstance(backup, str):  # a period
        return [backup]
    return [f"{backup['made']}  {size_text(backup['bytes']):>11}  {printable(backup['manifest'].encode())}"]


def _change_line(part: Change | Done) -> OutputLines:
    if isinstance(part, Done):
        return SUMMARY.plain(part)
    return [f"{part.action:<9}  {part.type_name:<6}  {as_typed(part.key)}"]


def _change_object(part: Change | Done) -> Mapping[str, Any]:
    if isinstance(part, Done):
        return {"ok": True, **part.fields}
    name = "user" if part.type_name == "user" else "key"
    return {"action": part.action, "type": part.type_name, name: json_bytes(part.key)}


SUMMARY = Forms(
    plain=lambda done: [f"OK {done.fields['summary']}"] if done.fields else ["OK"],
    json=lambda done: {"ok": True, **done.fields},
)
LISTING = Forms(plain=_backup_line, json=dict)
CHANGES = Forms(plain=_change_line, json=_change_object)
