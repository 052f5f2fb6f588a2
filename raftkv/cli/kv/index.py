"""Where each command of `raftkv-kv` is, so that the program imports only the command that it runs."""

INDEX = (
    ("strings.COMMANDS", "put set get"),
    ("show.SHOW", "show"),
    ("strings.COMMANDS", "exists append incr"),
    ("deleting.DELETE", "delete del"),
    ("strings.COMMANDS", "cas"),
    ("editing.EDIT", "edit"),
    ("where.WHERE", "where"),
    ("ls.LS", "ls"),
    ("ranges.RANGE_COMMANDS", "scan count"),
    ("watch.WATCH", "watch"),
    ("tree.TREE", "tree"),
    ("copying.COPY_COMMANDS", "cp copy mv rename"),
    ("comparing.DIFF", "diff"),
    ("undo.changes.CHANGES", "changes"),
    ("undo.undoing.UNDO", "undo"),
    ("expiry.EXPIRY_COMMANDS", "ttl expire persist"),
    ("importing.IMPORT", "import"),
    ("exporting.EXPORT", "export"),
    ("transaction.TRANSACTION_COMMANDS", "begin commit abort rollback txn"),
    ("locks.LOCK_COMMANDS", "lock elect keep"),
    ("locks_listing.LOCKS", "locks"),
)
"""In the order of the help: a module and its entry or tuple of entries, and then their names and aliases."""
