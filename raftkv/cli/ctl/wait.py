"""`raftkv-ctl Wait`: waits for all shard migrations."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.cli.ctl.shards.migration_wait import wait_for_all
from raftkv.cli.interpreter.command_table import Call, Command
from raftkv.cli.output.results import Done, Result

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


async def wait(session: Session, call: Call) -> Result:
    """Wait until every shard is served by its owner."""
    await wait_for_all(session.controllers(call.options), str(call), session.timeout_s(call.options))
    return Done()


WAIT = Command(
    "Wait",
    "wait until every shard is served by its owner",
    wait,
    details=(
        "Use it after a Join, Leave or Move that was interrupted or run with --no-wait. Returns immediately if no\n"
        "shard is migrating. --timeout limits the time without progress."
    ),
    examples=("Wait", "Wait --timeout 60"),
    topic="Groups and shards",
)
