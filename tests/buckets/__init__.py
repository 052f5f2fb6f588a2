"""Backups in a bucket, against SeaweedFS on loopback (`make bucket-tools` installs it)."""
