"""`raftkv-ctl Report`: writes what the monitoring commands show into one zip file, filtered by `redaction`."""

import asyncio
import io
import json
import os
import platform
import tempfile
import time
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any
from zipfile import ZIP_DEFLATED, BadZipFile, ZipFile

from raftkv.cli.ctl.events import EVENTS
from raftkv.cli.ctl.local_admin import store
from raftkv.cli.ctl.nodes.report import NODES
from raftkv.cli.ctl.open_transactions import TXNS
from raftkv.cli.ctl.redaction import redacted
from raftkv.cli.ctl.shards.command import DURATION, SHARDS, SIZES
from raftkv.cli.ctl.slow import LIMIT, SLOW
from raftkv.cli.ctl.status.command import STATUS
from raftkv.cli.exit_codes import LocalFailure, UsageError
from raftkv.cli.interpreter.command_table import Argument, Call, Command
from raftkv.cli.interpreter.options import NO_OPTIONS, TIMEOUT, OptionValues
from raftkv.cli.interpreter.session import Session
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Done, Lines
from raftkv.cli.tools.local.state import load
from raftkv.client.admin.inspection import find_groups, inspect
from raftkv.client.admin.status import read_status
from raftkv.client.settings import local_data_dir
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.errors import Denied, NotLeader, RaftKVError
from raftkv.protocol.limits import NUMBER_MAX
from raftkv.protocol.local_paths import check_local
from raftkv.protocol.requests.inspection import InspectEvents, InspectSlow

Json = Mapping[str, Any]
MARK = b"raftkv-ctl report"  # the comment of the zip file; no other file is overwritten
CONTENTS = "it has host names, addresses, zones and server paths, but no keys, values, secrets or user names"


async def write_report(session: Session, call: Call) -> Done:
    _write(call, None)
    session.check_cluster = None  # a stopped local cluster gets a report, too
    parts = await _collect(session, session.timeout_s(call.options))
    gaps = [name for name, part in parts.items() if part.get("unanswered")]
    client = {"release": PRESENT.name, "python": platform.python_version(), "system": platform.system()}
    about = {"contents": CONTENTS, "time": time.strftime("%FT%TZ", time.gmtime()), "client": client, "incomplete": gaps}
    with ZipFile(data := io.BytesIO(), "w", ZIP_DEFLATED) as archive:
        archive.comment = MARK
        for name, part in {"report": about, **{name: redacted(part) for name, part in parts.items()}}.items():
            archive.writestr(f"{name}.json", json.dumps(part, indent=1) + "\n")
    _write(call, data.getvalue())
    note(f"{session.settings.program}: {call}: written; {CONTENTS}")
    if gaps:
        note(f"{session.settings.program}: incomplete parts: {', '.join(gaps)}; `unanswered` in each says why")
    return Done({"incomplete": gaps})


def _write(call: Call, data: bytes | None) -> None:
    """Write the file atomically. Without `data`, only check that this is possible."""
    try:
        if (name := check_local(os.fsdecode(call.words[0]))) in ("", "-") or name.endswith("/"):
            raise ValueError("specify the name of a file, such as report.zip")
        path = Path(os.path.realpath(os.path.expanduser(name)))  # noqa: PTH111 - pathlib raises for an unknown user
        with suppress(FileNotFoundError):
            if (path.stat().st_size or not path.is_file()) and not _is_report(path):
                raise LocalFailure(f"{call}: {path} exists and is not a report; choose another name")
        tempfile.NamedTemporaryFile(dir=path.parent, prefix=f"{path.name}.").close()
        if data is not None:
            store(path, data)
    except OSError as error:
        raise LocalFailure(f"{call}: can't write the file: {error.strerror}; choose another path") from None
    except ValueError as error:
        raise UsageError(f"{call}: {error}") from None


def _is_report(path: Path) -> bool:
    with suppress(BadZipFile), ZipFile(path if path.is_file() else io.BytesIO()) as archive:
        return archive.comment == MARK
    return False


async def _collect(session: Session, timeout_s: float) -> dict[str, Json]:
    """Gather all parts concurrently. A command may wait for hung daemons several times, so each wait is only a step."""
    step_s, deadline_s = timeout_s / 8, asyncio.get_running_loop().time() + 0.85 * timeout_s
    briefly = NO_OPTIONS.with_value(TIMEOUT, step_s)
    client, daemons = session.controllers(briefly), dict[str, dict[str, Any]]()

    async def marked(work: Awaitable[Any]) -> Any:
        try:
            async with asyncio.timeout_at(deadline_s):
                return await work
        except (TimeoutError, Denied) as error:
            return {"unanswered": ["needs the monitor permission" if isinstance(error, Denied) else "timed out"]}
        except Exception as error:  # even a bug in one part must not cost the others
            text = str(error) if isinstance(error, RaftKVError) else type(error).__name__
            is_normal = isinstance(error, NotLeader) or "has no nodes" in text  # a node may only redirect
            return {"reason": text} if is_normal else {"unanswered": [text]}

    async def run(command: Command, options: OptionValues = briefly) -> Json:
        call = Call(command, (), options)
        result, as_json = await call.command.run(session, call), call.forms.json or vars
        if not isinstance(result, Lines):
            return as_json(result)
        rows = [as_json(each) async for each in result.lines]
        return {"events": rows, "unanswered": [each["text"] for each in rows if each["kind"] == "partial"]}

    async def visit(address: str) -> None:
        """Ask a daemon about itself, and then the daemons that it names. This needs no quorum."""
        if address in daemons:
            return
        answers = daemons[address] = {"status": {"unanswered": ["timed out"]}}
        status = answers["status"] = await marked(read_status(client, address))
        if "role" in status:
            answers["events"] = await marked(inspect(client, address, InspectEvents(NUMBER_MAX), timeout_s=step_s))
            answers["slow"] = await marked(inspect(client, address, InspectSlow(), timeout_s=step_s))
            named = [at for _, group in [*status.get("groups", ()), *status.get("coordinators", ())] for at in group]
            await asyncio.gather(*map(visit, [*named, *filter(None, status["members"].values())]))

    async def visit_map() -> None:
        await asyncio.gather(*(visit(at) for group in await find_groups(client) for at in group.addresses))

    async def visit_local() -> None:
        if session.settings.cluster == "local" and (state := load(Path(local_data_dir()))):
            await asyncio.gather(*(visit(process.addr) for process in state.processes))

    sampling = briefly.with_value(DURATION, min(1, step_s))
    runs = {
        "status": run(STATUS),
        "nodes": run(NODES),
        "events": run(EVENTS),
        "slow": run(SLOW, briefly.with_value(LIMIT, 1_000)),
        "txns": run(TXNS),
        "shards": run(SHARDS, sampling),
        "sizes": run(SHARDS, sampling.with_value(SIZES, True)),
    }
    visits = map(marked, [visit_map(), visit_local(), *map(visit, session.settings.controllers)])
    parts = dict(zip(runs, await asyncio.gather(*map(marked, runs.values()), *visits), strict=False))
    former = _former_addresses([each["status"] for each in daemons.values() if "role" in each["status"]])
    silent = [at for at, answers in daemons.items() if any("unanswered" in each for each in answers.values())]
    silent = [at for at in silent if at not in former]
    releases = [{"addr": at, "release": each["status"].get("version")} for at, each in daemons.items()]
    rows = [{"addr": at, **each} for at, each in daemons.items()]
    return {"releases": {"daemons": releases}, **parts, "daemons": {"daemons": rows, "unanswered": silent}}


def _former_addresses(statuses: list[dict[str, Any]]) -> set[str]:
    """Return the addresses that the controllers still list for a group, although its own replicas no longer do."""
    answered = {(status["role"], status["gid"]) for status in statuses}
    listed = {
        address
        for status in statuses
        for role, field in (("shardkv", "groups"), ("coordinator", "coordinators"))
        for gid, addresses in status.get(field, ())
        if (role, gid) in answered
        for address in addresses
    }
    return listed - {address for status in statuses for address in status["members"].values()}


REPORT = Command(
    "Report",
    "write a zip file to attach to a bug report",
    write_report,
    (Argument("FILE.zip", completes="files"),),
    details="Collects releases, status, nodes, events, slow requests, transactions and sizes within --timeout,\n"
    "and marks what did not respond. The file has addresses and host names, but no keys, values, secrets or user\n"
    "names. It replaces only an earlier report. Exit code 0 if it was written, even if the cluster is down.",
    examples=("Report report.zip", "Report report.zip --timeout 60"),
    topic="Monitoring",
)
