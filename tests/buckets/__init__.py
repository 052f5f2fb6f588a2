"""Backups in a bucket, against SeaweedFS on loopback (`make s3-tools` installs it)."""
