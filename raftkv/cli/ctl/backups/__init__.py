"""Backup, Backups and Restore.

table            their command table entries
backup, restore  Backup and Restore
selection        the options of Restore, and the keys that they select
dry_run          the list of Restore --dry-run
listing          Backups
files            a backup's path, bucket or stream, and its key counts
errors           reports failures with advice
"""
