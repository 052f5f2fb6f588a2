"""Backups in a bucket, against SeaweedFS on loopback (`make bucket-tools` installs it).

The tests are skipped without it, unless RAFTKV_S3=required. Requests pass through `proxy`, which fails, holds, cuts and
changes them.

`test_retention` holds each request of a backup in turn while three other backups overtake it, and has an ablation for
each fence. `test_trials` kills and pauses concurrent commands at random: four trials in CI, 40 more in
`make test-release`, and 320 with SEEDS=all.

No test may reach a real store or a cloud's metadata service. tests/conftest.py points both settings at loopback.
"""
