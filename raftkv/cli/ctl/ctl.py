"""The commands of `raftkv-ctl` for groups, replicas and the status. `commands/index.py` lists all commands."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec import structs

from raftkv.cli.ctl.arguments import parse_gids, parse_groups, parse_number
from raftkv.cli.ctl.retain import known_rules
from raftkv.cli.ctl.shards.table import BY, DURATION
from raftkv.cli.exit_codes import LocalFailure, UsageError
from raftkv.cli.interpreter.command_table import Argument, Call, Command, Flag, Option
from raftkv.cli.interpreter.confirmation import can_ask
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.forms import CONFIGURATION, MOVES, REASSIGNMENT, TRANSACTIONS, ranges
from raftkv.cli.output.health_forms import HEALTH, RELEASES
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Configuration, Done, Moves, Nothing, Reassignment, Result

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftkv.cli.interpreter.session import Session


async def join(session: Session, call: Call) -> Result:
    """Add groups to the shard map, so that shards migrate to them. Their addresses are checked first."""
    groups = await _joining_groups(session, call, call.words)
    from raftkv.cli.ctl.join_check import check_join, imbalance_of, silence_note
    from raftkv.cli.ctl.nodes.notes import note_scale, policy_of
    from raftkv.cli.ctl.status.redundancy import warn_after_change

    client = session.controllers(call.options)
    timeout_s = session.timeout_s(call.options)
    silent, omitted, placement = await check_join(client, session.settings.controllers, groups, timeout_s)
    policy = await policy_of(session, call.options)
    config = await client.join(groups)
    await note_scale(session, call.options, policy, config)
    if omitted:
        note(
            f"{session.settings.program}: joined, but the shard map omits the group's replicas at "
            f"{', '.join(omitted)}; clients can't find the group while only those are up; to fix this, Leave and Join "
            "it again with all of its replicas"
        )
    if silent:
        note(f"{session.settings.program}: {silence_note(groups, silent)}")
    session.config_made = config  # for the message after Ctrl-C
    shard_map = await warn_after_change(client, session.settings.program, session.settings.controllers, placement)
    session.config_made = None
    if shard_map is not None and (imbalance := imbalance_of(shard_map)):
        note(f"{session.settings.program}: warning: {imbalance}")
    owned = [shard for gid in groups for shard in shard_map.shards_of(gid)] if shard_map else []
    joined = [address for group in groups.values() for address in group]
    return await _finish(session, call, config, also=owned, joined=joined)  # a correction reassigns no shard


async def _joining_groups(session: Session, call: Call, words: Sequence[bytes]) -> dict[int, list[str]]:
    """Parse the groups of a Join. A gid alone stands for a former group with its last addresses."""
    groups = parse_groups(words)
    for gid, addresses in groups.items():
        groups[gid] = addresses or list(await session.controllers(call.options)._former_addresses(gid))
        if not groups[gid]:
            raise UsageError(f"Join: {gid} is not GID:HOST:PORT,HOST:PORT,…, nor the gid of a group that has left")
        if not addresses:  # its own addresses replace former ones that don't respond here, even published ports
            note(f"{session.settings.program}: group {gid} is at {','.join(groups[gid])}")
    return groups


async def leave(session: Session, call: Call) -> Result:
    """Remove groups from the shard map, so that their shards migrate to the others.

    --force removes even the last group, with all data. --lost declares groups lost after their disks are gone.
    """
    from raftkv.cli.ctl.nodes.notes import note_scale, policy_of

    if "salvaged" in call.options and not call.options.get("lost"):
        raise UsageError("Leave: --salvaged needs --lost")
    if call.options.get("lost"):
        if call.options.get("force"):
            raise UsageError(
                "Leave: use --lost for lost groups while other groups remain, or --force for the last group, not both"
            )
        from raftkv.cli.ctl.losses import complete_rules, declare_lost

        policy = await policy_of(session, call.options)
        config, shards = await declare_lost(session, call)
        await note_scale(session, call.options, policy, config)
        if shards is None:
            return Done({"config": config})
        result = await _finish(session, call, config, also=shards)
        await complete_rules(session, call)
        return result
    gids, force = parse_gids(call.words), bool(call.options.get("force"))
    from raftkv.protocol.errors import HandshakeRefused, LastGroup, NoSuchGroup, Unavailable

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
    await note_scale(session, call.options, policy, config)
    return await _finish(session, call, config)


async def move(session: Session, call: Call) -> Result:
    """Assign a shard to another group, which then fetches it."""
    shard, gid = parse_number("SHARD", call.words[0]), parse_number("GID", call.words[1])
    client = session.controllers(call.options)
    before = await client.query()
    config_num = await client.move(shard, gid)
    unchanged = "" if config_num > before.num else f"shard {shard} already belongs to group {gid}"
    if unchanged:
        note(f"{session.settings.program}: {call}: {unchanged}; nothing was changed")
    return await _finish(session, call, config_num, shard, unchanged)


async def wait(session: Session, call: Call) -> Result:
    """Wait until every shard is served by its owner."""
    from raftkv.cli.ctl.shards.migration_wait import wait_for_all

    await wait_for_all(session.controllers(call.options), str(call), session.timeout_s(call.options))
    return Done()


async def _finish(
    session: Session,
    call: Call,
    config_num: int,
    shard: int | None = None,
    unchanged: str = "",
    also: Sequence[int] = (),
    joined: Sequence[str] = (),
) -> Result:
    """Finish a Join, Leave or Move: wait until its shards have migrated, unless --no-wait is given.

    `unchanged` is empty if there is a new configuration, and otherwise says why there is none: `shard 3 already belongs
    to group 2`. `also` are further shards to wait for, and `joined` the addresses of new groups.
    """
    if not call.options.get("no_wait"):
        from raftkv.cli.ctl.shards.migration_wait import wait_for_change, wait_for_cluster_version

        client = session.controllers(call.options)
        session.config_made = None if unchanged else config_num
        outcome = unchanged or f"configuration {config_num} is committed"
        timeout_s = session.timeout_s(call.options)
        try:
            await wait_for_change(client, str(call), config_num, outcome, timeout_s, shard, also)
            if joined and (
                behind := await wait_for_cluster_version(client, session.settings.controllers, joined, timeout_s)
            ):
                note(f"{session.settings.program}: {behind}")
        except Exception:
            session.config_made = None
            raise
        session.config_made = None  # Ctrl-C (CancelledError) skips this, so that its message can name it
    if unchanged or not sys.stdout.isatty():
        return Done({"config": config_num})
    return await _what_moved(session, call, config_num, shard)


async def _what_moved(session: Session, call: Call, config_num: int, shard: int | None) -> Result:
    """Return the result of a change that has succeeded, with its moves unless they can't be read."""
    from raftkv.cli.ctl.shards.migration_wait import moves_of
    from raftkv.protocol.errors import RaftKVError

    session.config_made = config_num
    try:
        moves = await moves_of(session.controllers(call.options), config_num)
    except RaftKVError:
        moves = None
    session.config_made = None
    if moves is None:
        return Done({"config": config_num})
    is_migrated = not call.options.get("no_wait") and not call.options.get("lost")
    own = [(number, old, new) for number, old, new in moves if shard in (None, number)]
    return Reassignment({"config": config_num}, moves=own, is_migrated=is_migrated)


async def plan(session: Session, call: Call) -> Result:
    """Return the shards that a Join, Leave or Balance would move, without changing anything."""
    change, words = call.words[0].decode("utf-8", "replace").lower(), call.words[1:]
    if change == "balance":
        if words:
            raise UsageError("Plan Balance takes no groups: usage: Plan Balance --by size|load")
        from raftkv.cli.ctl.shards.balancing import plan_balance

        return await plan_balance(session, call)
    if change not in ("join", "leave"):
        raise UsageError(f"Plan: {show_word(call.words[0])} is neither Join nor Leave nor Balance")
    if not words:
        raise UsageError("Plan needs more arguments: usage: Plan Join|Leave GROUP …")
    if call.options.keys() & {BY.key, DURATION.key}:
        raise UsageError("Plan: --by and --duration apply only to Plan Balance")
    joining = await _joining_groups(session, call, words) if change == "join" else {}
    leaving = parse_gids(words) if change == "leave" else []
    from raftkv.machines.controller.balance import moves, rebalance
    from raftkv.protocol.errors import GroupExists, NoSuchGroup

    latest = await session.controllers(call.options).query()
    for gid in joining:
        if gid in latest.groups:
            raise GroupExists(gid)
    for gid in leaving:
        if gid not in latest.groups:
            raise NoSuchGroup(gid)
    after = rebalance(latest.owners, {*latest.groups, *joining} - set(leaving))
    return Moves(moves(latest.owners, after))


async def query(session: Session, call: Call) -> Result:
    """Return the shard map: the configuration with the given number, or the latest."""
    number = parse_number("NUM", call.words[0], least=-1) if call.words else -1
    return Configuration(await session.controllers(call.options).query(None if number == -1 else number))


async def status(session: Session, call: Call) -> Result:
    """Return the health of the whole cluster."""
    from raftkv.cli.ctl.status.command import cluster_health
    from raftkv.cli.ctl.status.notices import client_certificate

    settings, timeout_s = session.settings, session.timeout_s(call.options)
    health = await cluster_health(session.controllers(call.options), settings.controllers, timeout_s)
    expiring = client_certificate(settings.tls_cert, settings.tls_ca)
    return structs.replace(
        health,
        notices=[*expiring, *health.notices],
        warnings=[*expiring, *health.warnings],
        is_strict=bool(call.options.get("strict")),
    )


async def upgrade_cluster(session: Session, call: Call) -> Result:
    """Raise the cluster version, which enables a new release's features. --dry-run only shows what would change."""
    from raftkv.cli.ctl.upgrade import preview, upgrade

    controllers = session.settings.controllers
    if call.options.get("dry_run"):
        return await preview(session, controllers, call.options)
    return await upgrade(session, controllers, call.options)


async def replace(session: Session, call: Call) -> Result:
    """Replace a replica with a daemon that waits with an empty directory."""
    from raftkv.cli.ctl import members

    return await members.replace(session, call)


async def add(session: Session, call: Call) -> Result:
    """Add a daemon that waits with an empty directory to its group."""
    from raftkv.cli.ctl import members

    return await members.add(session, call)


async def remove(session: Session, call: Call) -> Result:
    """Remove a replica from its group."""
    from raftkv.cli.ctl import members

    return await members.remove(session, call)


async def lead(session: Session, call: Call) -> Result:
    """Transfer a group's leadership to a replica."""
    from raftkv.cli.ctl import members

    return await members.lead(session, call)


async def txns(session: Session, call: Call) -> Result:
    """Return the open transactions, and the locks that transactions hold."""
    from raftkv.cli.ctl.open_transactions import open_transactions

    return await open_transactions(session.controllers(call.options), session.timeout_s(call.options))


async def report(session: Session, call: Call) -> Result:
    from raftkv.cli.ctl.bug_report import write_report

    return await write_report(session, call)


_NO_WAIT = Flag(
    ("--no-wait",),
    "return once the new configuration is committed, without waiting for shards to migrate",
    variable=False,
)


async def _show_abandoned_keys(session: Session, call: Call) -> Result:
    """Show some keys if no group would remain. The groups are usually lost, so a failure is expected."""
    from raftkv.cli.kv.ranges import sample_keys
    from raftkv.protocol.errors import RaftKVError

    gids, briefly = set(parse_gids(call.words)), {"timeout": min(2.0, session.timeout_s(call.options))}
    with suppress(RaftKVError):
        if can_ask() and (await session.controllers(briefly).query()).groups.keys() <= gids:
            note(f"{session.settings.program}: the cluster has the keys {await sample_keys(session.kv(briefly), b'')}")
    return Nothing()


_FORCE = Flag(
    ("--force",),
    "remove the last group after it was lost, abandoning all data; prompts on a terminal, otherwise requires --yes",
    variable=False,
    danger="if no other group remains, all data is lost",
    preview=_show_abandoned_keys,
)
_YES = Flag(("--yes",), "skip the confirmation prompt of --force and --lost", variable=False)


async def _show_loss(session: Session, call: Call) -> Result:
    from raftkv.cli.ctl.losses import show_loss

    return await show_loss(session, call)


def _directory(text: str) -> str:
    if not text or "\0" in text:
        raise ValueError("empty or invalid directory name; is a shell variable unset?")
    return text


_SALVAGED = Option(
    ("--salvaged",),
    "with --lost, first commit the transactions whose lost votes are in this backup from `raftkv salvage`",
    _directory,
    "DIR",
    variable=False,
)
_LOST = Flag(
    ("--lost",),
    "declare groups lost when all their disks are gone and other groups remain; reports the data loss, then prompts "
    "like --force",
    variable=False,
    danger="data held only by these groups is permanently lost",
    preview=_show_loss,
)
_START_ONLY = Flag(("--no-wait",), "return once the membership change has started", variable=False)
_REPLICA = Argument("GROUP/ID", completes="places")
_MEMBERS = (
    "GROUP is a group ID, controller or coordinator; ID is the replica ID. The membership change is refused if it\n"
    "could leave the group without a quorum. Once started, it continues automatically, even if the leader changes.\n"
    "Run the same command to resume waiting. --timeout limits the time without progress.\n"
    "Refused for a group that nodes run: use Decommission or Scale."
)
_WAITS = "Waits until the migrated shards are served by their new owners. --timeout limits the time without progress."

COMMANDS = (
    Command(
        "Join",
        "add groups and rebalance the shards",
        join,
        (Argument("GID:ADDR,ADDR,…", many=True, completes="departed"),),
        (_NO_WAIT,),
        "Rebalancing migrates as few shards as possible. Each address is queried first. Refused if a node responds,\n"
        "or a daemon of another role, group or cluster, or of too old a release. The group joins, with a warning,\n"
        "even if an address doesn't respond or the list omits one of its replicas. A Join with other addresses\n"
        "corrects ones that don't respond, and Leave cancels the Join. GID alone reuses a former group's addresses.\n"
        "Also warns if a new group depends on one host or zone, or the shards divide unevenly.\n"
        f"{_WAITS}\n"
        "Then waits up to 10 s for the new groups to reach the cluster version (`level` in output and JSON). If they\n"
        "are still behind, Join succeeds with a warning, and they catch up automatically. --no-wait skips both waits.",
        ("Join 1:10.0.0.1:7001,10.0.0.2:7001,10.0.0.3:7001", "Join 1:h1:7001 2:h2:7001", "Join 2"),
        writes=True,
        forms=REASSIGNMENT,
        topic="Groups and shards",
    ),
    Command(
        "Leave",
        "decommission groups and rebalance their shards",
        leave,
        (Argument("GID[,GID…]", many=True, completes="gids"),),
        (_NO_WAIT, _FORCE, _LOST, _SALVAGED, _YES),
        _WAITS
        + "\nThe last group can leave only if it has no keys and no retention rules. If it is lost, --force removes it"
        + "\nand abandons all data; this is refused while any of its replicas responds."
        + "\nWith --lost, GID may also be coordinator, or coordinator-3 for one of several coordinator groups."
        + "\nIf nodes run the group, the scale decreases by one, and they delete its replicas afterwards.",
        ("Leave 2", "Leave 2,3", "Leave 2 --lost", "Leave coordinator --lost", "Leave 2 --force --yes"),
        danger="don't stop a group's replicas before Leave returns: until then they hold its data",
        writes=True,
        forms=REASSIGNMENT,
        topic="Groups and shards",
    ),
    Command(
        "Move",
        "migrate SHARD to group GID",
        move,
        (Argument("SHARD", completes="shards"), Argument("GID", completes="gids")),
        (_NO_WAIT,),
        "The next Join or Leave rebalances, and may migrate the shard again.\n" + _WAITS,
        ("Move 3 2",),
        writes=True,
        forms=REASSIGNMENT,
        topic="Groups and shards",
    ),
    Command(
        "Wait",
        "wait until every shard is served by its owner",
        wait,
        details=(
            "Use it after a Join, Leave or Move that was interrupted or run with --no-wait. Returns immediately if no\n"
            "shard is migrating. --timeout limits the time without progress."
        ),
        examples=("Wait", "Wait --timeout 60"),
        topic="Groups and shards",
    ),
    Command(
        "Plan",
        "preview a Join, Leave or Balance",
        plan,
        (
            Argument("CHANGE", choices=("Join", "Leave", "Balance")),
            Argument("GROUP", required=False, many=True, completes="gids"),
        ),
        (BY, DURATION),
        "A dry run: prints the shard, source group and destination group of each migration. Changes nothing.\n"
        "CHANGE is Join or Leave with their groups, or Balance with --by.",
        ("Plan Join 3:10.0.0.7:7001", "Plan Leave 2", "Plan Balance --by size"),
        forms=MOVES,
        topic="Groups and shards",
    ),
    Command(
        "Replace",
        "replace a replica with a new, empty daemon",
        replace,
        (_REPLICA, Argument("HOST:PORT", required=False)),
        (_START_ONLY,),
        "Use it after a disk failure, or to move a replica to another machine. First start the new daemon with the\n"
        "replica's ID and an empty data directory. HOST:PORT defaults to the daemon that is waiting with this ID.\n"
        "If the old replica is still running, it keeps serving during the replacement.\n" + _MEMBERS,
        ("Replace 1/2", "Replace 1/2 10.0.0.9:7100", "Replace controller/0"),
        danger="never restart a replaced replica with its old data directory",
        writes=True,
        topic="Replicas",
    ),
    Command(
        "Add",
        "add a new, empty daemon to a group as a replica",
        add,
        (Argument("GROUP/ID=HOST:PORT", completes="waiting"),),
        (_START_ONLY,),
        "Start the daemon first, with an empty data directory.\n" + _MEMBERS,
        ("Add 1/3=10.0.0.4:7100",),
        writes=True,
        topic="Replicas",
    ),
    Command(
        "Remove",
        "remove a replica, or cancel its replacement",
        remove,
        (_REPLICA,),
        (_START_ONLY,),
        "Idempotent: removing a replica that isn't a member succeeds and changes nothing.\n" + _MEMBERS,
        ("Remove 1/3", "Remove coordinator/2"),
        danger="a group with fewer replicas tolerates fewer failures",
        writes=True,
        topic="Replicas",
    ),
    Command(
        "Lead",
        "transfer a group's leadership to a replica",
        lead,
        (_REPLICA,),
        details="On a cluster of nodes, leader balancing may move the leadership again, unless repair is off.",
        examples=("Lead 1/2",),
        writes=True,
        topic="Replicas",
    ),
    Command(
        "Query",
        "print shard map configuration NUM, or the latest",
        query,
        (Argument("NUM", required=False),),
        details="Without NUM, or with -1, prints the latest configuration.",
        examples=("Query", "Query 0", "Query -o json"),
        forms=CONFIGURATION,
        topic="Monitoring",
    ),
    Command(
        "Status",
        "print replica, shard and migration health",
        status,
        options=(Flag(("--strict",), "exit with 5 on warnings, too", variable=False),),
        details=(
            "Shows leaders, terms, commit and applied indexes, and lag. Exit code 5 if anything is unhealthy.\n"
            "Warns if losing one replica, host or zone would cost a group its quorum, if no group has joined, and if\n"
            "a certificate expires soon."
        ),
        examples=("Status", "Status --strict", "Status -o json"),
        forms=HEALTH,
        aliases=("health",),
        topic="Monitoring",
    ),
    Command(
        "Upgrade",
        "raise the cluster version (finalise an upgrade)",
        upgrade_cluster,
        (),
        (
            Flag(
                ("--dry-run",),
                "only show each daemon's release and what the upgrade would change",
                variable=False,
                forms=RELEASES,
            ),
            Flag(
                ("--no-wait",),
                "return once the controllers have the new cluster version, without waiting for the groups",
                variable=False,
            ),
        ),
        "The last step of a rolling upgrade: enables the features of a new release once every daemon runs it.\n"
        "Piped output and JSON call the cluster version `level`. Refused while a daemon is not responding or runs an\n"
        "earlier release. Earlier releases can't open the data afterwards.\n"
        "--timeout limits the time without progress.",
        ("Upgrade --dry-run", "Upgrade"),
        danger="rollback to the earlier release is impossible afterwards",
        writes=True,
        topic="Maintenance",
    ),
    Command(
        "Txns",
        "list open cross-group transactions, and locks",
        txns,
        details=(
            "Lists the coordinators' unfinished transactions, and each group's prepared transactions and explicit\n"
            "locks with their keys. Exit code 5 if a group or the coordinators have no reachable leader.\n"
            "A terminal and JSON also show the address and user of each client, if a leader knows them.\n"
            "SECONDS counts from when the commit reached the coordinators' leader, from a group's vote, or from the\n"
            "first lock request. After a restart or a migration, that of a vote may be up to a minute too high."
        ),
        examples=("Txns", "Txns -o json"),
        forms=TRANSACTIONS,
        topic="Monitoring",
    ),
    Command(
        "Report",
        "write a zip file to attach to a bug report",
        report,
        (Argument("FILE.zip", completes="files"),),
        details="Collects releases, status, nodes, events, slow requests, transactions and sizes within --timeout,\n"
        "and marks what did not respond. The file has addresses and host names, but no keys, values, secrets or user\n"
        "names. It replaces only an earlier report. Exit code 0 if it was written, even if the cluster is down.",
        examples=("Report report.zip", "Report report.zip --timeout 60"),
        topic="Monitoring",
    ),
)
