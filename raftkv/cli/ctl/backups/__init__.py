"""Backup, Backups and Restore.

commands         their entries; each handler imports its work on demand
options, forms   their options and output formats
backup, restore  the work of Backup and Restore
selection        which options of Restore can be combined, and the keys that they select
dry_run          the list of Restore --dry-run
listing          the work of Backups
files            a backup's path, bucket or stream, and its key counts
errors           reports failures with advice
"""
