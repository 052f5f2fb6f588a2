"""Backup, Backups and Restore.

commands          their entries; each handler imports its work on demand
options, forms    their options and output formats
backup            a full backup to a directory, a bucket or a stream
follow            Backup --follow and --unfollow
restore           chooses what Restore does, and implements --check
source            finds and opens the backup and the increments to restore
full_restore      a restore into an empty cluster
selected_restore  a restore of some keys into a cluster that is in use
users             restores a backup's users
selection         which options of Restore can be combined, and the keys that they select
dry_run           the list of Restore --dry-run
listing           the work of Backups
files             a backup's path, bucket or stream, and its key counts
errors            reports failures with advice
"""
