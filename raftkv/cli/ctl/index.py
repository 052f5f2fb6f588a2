"""Where each command of `raftkv-ctl` is, so that the program imports only the command that it runs."""

INDEX = (
    ("nodes.table.NODE_COMMANDS", "init nodes scale drain decommission repair"),
    ("ctl.COMMANDS", "join leave move"),
    ("shards.table.BALANCE", "balance"),
    ("ctl.COMMANDS", "wait plan replace add remove lead query status health"),
    ("top.TOP", "top"),
    ("events.EVENTS", "events"),
    ("shards.table.SHARDS", "shards"),
    ("ctl.COMMANDS", "upgrade"),
    ("verify.VERIFY", "verify"),
    ("retain.RETAIN", "retain"),
    ("backups.table.BACKUP", "backup"),
    ("backups.table.BACKUPS", "backups"),
    ("backups.table.RESTORE", "restore"),
    ("ctl.COMMANDS", "txns"),
    ("hot.HOT", "hot"),
    ("slow.SLOW", "slow slowlog"),
    ("clients.CLIENTS", "clients"),
    ("ctl.COMMANDS", "report"),
    ("users_table.USER_COMMANDS", "users secret allow deny auth"),
)
"""In the order of the help: a module and its entry or tuple of entries, and then their names and aliases."""
