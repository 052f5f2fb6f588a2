"""Which module has the entry of each command, so that a program imports only the command that it runs."""

from __future__ import annotations

from collections.abc import Collection
from importlib import import_module

from msgspec.structs import replace

from raftkv.cli.interpreter.command_table import DATABASE, Command

INDEX = {
    "raftkv-kv": (
        (".data.kv.COMMANDS", "put set get"),
        (".data.show.SHOW", "show"),
        (".data.kv.COMMANDS", "exists append incr"),
        (".data.deleting.DELETE", "delete del"),
        (".data.kv.COMMANDS", "cas"),
        (".data.editing.EDIT", "edit"),
        (".data.browsing.WHERE", "where"),
        (".data.browsing.LS", "ls"),
        (".data.ranges.RANGE_COMMANDS", "scan count"),
        (".data.watch_table.WATCH", "watch"),
        (".data.tree.TREE", "tree"),
        (".data.copying.COPY_COMMANDS", "cp copy mv rename"),
        (".data.comparing.DIFF", "diff"),
        (".data.undo.table.UNDO_COMMANDS", "changes undo"),
        (".data.expiry.EXPIRY_COMMANDS", "ttl expire persist"),
        (".data.importing.IMPORT", "import"),
        (".data.exporting.EXPORT", "export"),
        (".data.transaction.TRANSACTION_COMMANDS", "begin commit abort rollback txn"),
        (".data.locks_table.LOCK_COMMANDS", "lock elect keep locks"),
    ),
    "raftkv-ctl": (
        (".admin.nodes.table.NODE_COMMANDS", "init nodes scale drain decommission repair"),
        (".admin.ctl.COMMANDS", "join leave move"),
        (".admin.shards.table.BALANCE", "balance"),
        (".admin.ctl.COMMANDS", "wait plan replace add remove lead query status health"),
        ("..top.entry.TOP", "top"),
        (".admin.events.EVENTS", "events"),
        (".admin.shards.table.SHARDS", "shards"),
        (".admin.ctl.COMMANDS", "upgrade"),
        (".admin.verify.VERIFY", "verify"),
        (".admin.retain.RETAIN", "retain"),
        (".admin.backups.table.BACKUP", "backup"),
        (".admin.backups.table.BACKUPS", "backups"),
        (".admin.backups.table.RESTORE", "restore"),
        (".admin.ctl.COMMANDS", "txns"),
        (".admin.hot.HOT", "hot"),
        (".admin.slow.SLOW", "slow slowlog"),
        (".admin.clients.CLIENTS", "clients"),
        (".admin.ctl.COMMANDS", "report"),
        (".admin.users_table.USER_COMMANDS", "users secret allow deny auth"),
    ),
}
"""For each program, in the order of its help: where the entries are, and their names and aliases."""


def load_commands(program: str, mentioned: Collection[str] | None = None) -> list[Command]:
    """Return all of the program's own commands, or at least those whose lower-case name or alias is `mentioned`."""
    commands: list[Command] = []
    for place, text in INDEX[program]:
        names = text.split()
        if mentioned is None or any(name in mentioned for name in names):
            module, _, attribute = place.rpartition(".")
            found = getattr(import_module(module, __package__), attribute)
            entries = found if isinstance(found, tuple) else [found]
            commands += (_with_database(each) for each in entries if each.name.lower() in names)
    return commands


def _with_database(command: Command) -> Command:
    kinds = {each.completes for each in command.arguments} | {each.completes for each in command.options}
    return replace(command, options=(*command.options, DATABASE)) if "keys" in kinds else command
