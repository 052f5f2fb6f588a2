"""`python -m raftkv` runs the `raftkv` command."""

from __future__ import annotations

from raftkv.cli.main import raftkv

raftkv()
