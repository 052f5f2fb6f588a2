"""Where each command of `raftkv-kv` is, so that the program imports only the command that it runs."""

INDEX = (
    ("kv.COMMANDS", "put set get"),
    ("show.SHOW", "show"),
    ("kv.COMMANDS", "exists append incr"),
    ("deleting.DELETE", "delete del"),
    ("kv.COMMANDS", "cas"),
    ("editing.EDIT", "edit"),
    ("browsing.WHERE", "where"),
    ("browsing.LS", "ls"),
    ("ranges.RANGE_COMMANDS", "scan count"),
    ("watch_table.WATCH", "watch"),
    ("tree.TREE", "tree"),
    ("copying.COPY_COMMANDS", "cp copy mv rename"),
    ("comparing.DIFF", "diff"),
    ("undo.table.UNDO_COMMANDS", "changes undo"),
    ("expiry.EXPIRY_COMMANDS", "ttl expire persist"),
    ("importing.IMPORT", "import"),
    ("exporting.EXPORT", "export"),
    ("transaction.TRANSACTION_COMMANDS", "begin commit abort rollback txn"),
    ("locks_table.LOCK_COMMANDS", "lock elect keep locks"),
)
"""In the order of the help: a module and its entry or tuple of entries, and then their names and aliases."""
