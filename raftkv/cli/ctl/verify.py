"""`raftkv-ctl Verify`: checks every replica's files, and compares the replicas of each group."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from raftkv.cli.exit_codes import ExitCode, one_line
from raftkv.cli.interpreter.command_table import Call, Command
from raftkv.cli.output.forms import Forms, table
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import Outcome, Result, count

if TYPE_CHECKING:
    from raftkv.backup.comparing import Finding
    from raftkv.cli.interpreter.session import Session


class Verification(Outcome, frozen=True):
    """What Verify returns."""

    replicas: Sequence[Finding]

    @property
    def problems(self) -> list[Finding]:
        return [replica for replica in self.replicas if replica.verdict != "ok"]

    @property
    def exit_code(self) -> ExitCode:
        return ExitCode.UNHEALTHY if self.problems else ExitCode.DONE


async def _verify(session: Session, call: Call) -> Result:
    from raftkv.backup.comparing import verify  # loads the storage layer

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


def _object(result: Verification) -> Mapping[str, Any]:
    replicas = [
        {"name": each.name, "address": each.address, "verdict": each.verdict, "reason": each.reason, "rows": each.rows}
        for each in result.replicas
    ]
    return {"ok": not result.problems, "replicas": replicas}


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
    forms=Forms(plain=_lines, json=_object),
    topic="Maintenance",
)
