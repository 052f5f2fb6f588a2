"""`raftkv-ctl Verify`: checks every replica's files, and compares the replicas of each group."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.cli.exit_codes import one_line
from raftkv.cli.interpreter.command_table import Call, Command
from raftkv.cli.output.forms import Forms, table
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import Result, Verification, count

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


async def _verify(session: Session, call: Call) -> Result:
    from raftkv.backup.comparing import verify

    async with session.own_backup_client(call.options) as client:
        with progress("Verify", None, counted=False) as show:
            return Verification(await verify(client, lambda group, size: show(0, f"{group}: {size >> 20} MiB read")))


def _lines(result: Verification) -> list[str]:
    """Only the lines about problems name a replica as GROUP/ID, so scripts can search for that."""
    rows = [
        [*each.name.split("/"), each.address, "-" if each.rows is None else str(each.rows), each.verdict]
        for each in result.replicas
    ]
    problems = [f"{each.verdict.upper()}: {each.name}: {one_line(each.reason)}" for each in result.problems]
    summary = f"OK {count(len(result.replicas), 'replica')} verified"
    return [*table(["GROUP", "ID", "ADDRESS", "ROWS", "RESULT"], rows), "", *(problems or [summary])]


VERIFY = Command(
    "Verify",
    "check and compare the replicas' data",
    _verify,
    (),
    (),
    "Runs online, one group at a time: writes pause briefly while its replicas take a checkpoint, and each replica\n"
    "then reads all its data. Exits with 0 only if every replica was checked and those of each group are equal.\n"
    "Otherwise it exits with 5, and names each replica that differs, is damaged or is unverified as GROUP/ID.",
    ("Verify", "Verify -o json"),
    forms=Forms(
        plain=_lines,
        json=lambda result: {"ok": not result.problems, "replicas": [each._asdict() for each in result.replicas]},
    ),
    topic="Maintenance",
)
