"""`raftkv-ctl Leave`: removes groups from the shard map. `losses.py` implements --lost."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftkv.cli.ctl.arguments import parse_gids
from raftkv.cli.ctl.losses import SALVAGED, complete_rules, declare_lost, show_loss
from raftkv.cli.ctl.nodes.notes import note_scale, policy_of
from raftkv.cli.ctl.reassignment import NO_WAIT, REASSIGNMENT, WAIT_HELP, committed_advice, finish
from raftkv.cli.ctl.retain import known_rules
from raftkv.cli.exit_codes import LocalFailure, UsageError
from raftkv.cli.interpreter.command_table import Argument, Call, Command, Flag
from raftkv.cli.interpreter.confirmation import can_ask
from raftkv.cli.interpreter.options import NO_OPTIONS, TIMEOUT
from raftkv.cli.kv.ranges import sample_keys
from raftkv.cli.output.forms import ranges
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Done, Nothing, Result
from raftkv.protocol.errors import HandshakeRefused, LastGroup, NoSuchGroup, RaftKVError, Unavailable

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


async def leave(session: Session, call: Call) -> Result:
    """Remove groups from the shard map, so that their shards migrate to the others.

    --force removes even the last group, with all data. --lost declares groups lost after their disks are gone.
    """
    if SALVAGED in call.options and not call.get(LOST):
        raise UsageError("Leave: --salvaged needs --lost")
    if call.get(LOST):
        return await _leave_lost(session, call)
    gids, force = parse_gids(call.words), call.get(FORCE)
    client = session.controllers(call.options)
    rules = None if force else await known_rules(session, call)
    before, policy = await client.query() if rules != [] else None, await policy_of(session, call.options)
    is_last = before is not None and before.groups.keys() == set(gids)
    if is_last and rules is None and not force:  # the group is slow, and it must respond before it can leave anyway
        try:
            rules = await session.kv(call.options).retention()
        except (Unavailable, HandshakeRefused) as error:
            raise LastGroup(gids[0]) from error
    if is_last and rules:
        raise LocalFailure(
            "Leave: the last group can't leave while it has retention rules, whose old values would be lost; nothing "
            "was changed; join another group first, or remove each rule that `Retain` lists with `Retain PREFIX --off`"
        )
    try:
        config = await client.leave(gids, force=force)
    except NoSuchGroup as error:
        if error.gid <= 0:
            raise
        raise LocalFailure(
            f"Leave: {error}; if the group has already left, `Wait` waits for its shards to finish migrating"
        ) from None
    if before is not None and is_last and force:
        lost = f"shards {ranges([shard for shard, gid in enumerate(before.owners) if gid])} were declared lost"
        note(f"{session.settings.program}: {lost}, with all their data and any retention rules")
    with session.on_interrupt(committed_advice(config)):
        await note_scale(session, call.options, policy)
    return await finish(session, call, config)


async def _leave_lost(session: Session, call: Call) -> Result:
    if call.get(FORCE):
        raise UsageError(
            "Leave: use --lost for lost groups while other groups remain, or --force for the last group, not both"
        )
    policy = await policy_of(session, call.options)
    config, shards = await declare_lost(session, call, skips_preview=call.get(YES))
    with session.on_interrupt(committed_advice(config)):
        await note_scale(session, call.options, policy)
    if shards is None:
        return Done({"config": config})
    result = await finish(session, call, config, also=shards, is_lost=True)
    await complete_rules(session, call)
    return result


async def _show_abandoned_keys(session: Session, call: Call) -> Result:
    """Show some keys if no group would remain. The groups are usually lost, so a failure is expected."""
    gids = set(parse_gids(call.words))
    briefly = NO_OPTIONS.with_value(TIMEOUT, min(2.0, session.timeout_s(call.options)))
    with suppress(RaftKVError):
        if can_ask() and (await session.controllers(briefly).query()).groups.keys() <= gids:
            note(f"{session.settings.program}: the cluster has the keys {await sample_keys(session.kv(briefly), b'')}")
    return Nothing()


FORCE = Flag(
    ("--force",),
    "remove the last group after it was lost, abandoning all data; prompts on a terminal, otherwise requires --yes",
    variable=False,
    danger="if no other group remains, all data is lost",
    preview=_show_abandoned_keys,
)
LOST = Flag(
    ("--lost",),
    "declare groups lost when all their disks are gone and other groups remain; reports the data loss, then prompts "
    "like --force",
    variable=False,
    danger="data held only by these groups is permanently lost",
    preview=show_loss,
)
YES = Flag(("--yes",), "skip the confirmation prompt of --force and --lost", variable=False)


LEAVE = Command(
    "Leave",
    "decommission groups and rebalance their shards",
    leave,
    (Argument("GID[,GID…]", many=True, completes="gids"),),
    (NO_WAIT, FORCE, LOST, SALVAGED, YES),
    WAIT_HELP
    + "\nThe last group can leave only if it has no keys and no retention rules. If it is lost, --force removes it"
    + "\nand abandons all data; this is refused while any of its replicas responds."
    + "\nWith --lost, GID may also be coordinator, or coordinator-3 for one of several coordinator groups."
    + "\nIf nodes run the group, the scale decreases by one, and they delete its replicas afterwards.",
    ("Leave 2", "Leave 2,3", "Leave 2 --lost", "Leave coordinator --lost", "Leave 2 --force --yes"),
    danger="don't stop a group's replicas before Leave returns: until then they hold its data",
    writes=True,
    forms=REASSIGNMENT,
    topic="Groups and shards",
)
