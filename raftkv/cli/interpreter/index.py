"""Which module has the entry of each command, so that a program imports only the command that it runs."""

from __future__ import annotations

from collections.abc import Collection
from importlib import import_module

from msgspec.structs import replace

from raftkv.cli.interpreter.command_table import DATABASE, Command

INDEX = {
    "raftkv-kv": (
        ("kv.kv.COMMANDS", "put set get"),
        ("kv.show.SHOW", "show"),
        ("kv.kv.COMMANDS", "exists append incr"),
        ("kv.deleting.DELETE", "delete del"),
        ("kv.kv.COMMANDS", "cas"),
        ("kv.editing.EDIT", "edit"),
        ("kv.browsing.WHERE", "where"),
        ("kv.browsing.LS", "ls"),
        ("kv.ranges.RANGE_COMMANDS", "scan count"),
        ("kv.watch_table.WATCH", "watch"),
        ("kv.tree.TREE", "tree"),
        ("kv.copying.COPY_COMMANDS", "cp copy mv rename"),
        ("kv.comparing.DIFF", "diff"),
        ("kv.undo.table.UNDO_COMMANDS", "changes undo"),
        ("kv.expiry.EXPIRY_COMMANDS", "ttl expire persist"),
        ("kv.importing.IMPORT", "import"),
        ("kv.exporting.EXPORT", "export"),
        ("kv.transaction.TRANSACTION_COMMANDS", "begin commit abort rollback txn"),
        ("kv.locks_table.LOCK_COMMANDS", "lock elect keep locks"),
    ),
    "raftkv-ctl": (
        ("ctl.nodes.table.NODE_COMMANDS", "init nodes scale drain decommission repair"),
        ("ctl.ctl.COMMANDS", "join leave move"),
        ("ctl.shards.table.BALANCE", "balance"),
        ("ctl.ctl.COMMANDS", "wait plan replace add remove lead query status health"),
        ("ctl.top.TOP", "top"),
        ("ctl.events.EVENTS", "events"),
        ("ctl.shards.table.SHARDS", "shards"),
        ("ctl.ctl.COMMANDS", "upgrade"),
        ("ctl.verify.VERIFY", "verify"),
        ("ctl.retain.RETAIN", "retain"),
        ("ctl.backups.table.BACKUP", "backup"),
        ("ctl.backups.table.BACKUPS", "backups"),
        ("ctl.backups.table.RESTORE", "restore"),
        ("ctl.ctl.COMMANDS", "txns"),
        ("ctl.hot.HOT", "hot"),
        ("ctl.slow.SLOW", "slow slowlog"),
        ("ctl.clients.CLIENTS", "clients"),
        ("ctl.ctl.COMMANDS", "report"),
        ("ctl.users_table.USER_COMMANDS", "users secret allow deny auth"),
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
            found = getattr(import_module(f"raftkv.cli.{module}"), attribute)
            entries = found if isinstance(found, tuple) else [found]
            commands += (_with_database(each) for each in entries if each.name.lower() in names)
    return commands


def _with_database(command: Command) -> Command:
    kinds = {each.completes for each in command.arguments} | {each.completes for each in command.options}
    return replace(command, options=(*command.options, DATABASE)) if "keys" in kinds else command
