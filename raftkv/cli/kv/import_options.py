"""The options of Import, except those for reading files, which are in `sources.py`."""

from __future__ import annotations

from raftkv.cli.interpreter.command_table import Flag, Option, parse_bytes, parse_count
from raftkv.cli.output.differences import DIFFERENCES_OR_OK
from raftkv.cli.output.forms import PAIRS

OVERWRITE = Flag(("--overwrite",), "replace keys that exist with another value or TTL", variable=False)
ATOMIC = Flag(
    ("--atomic",),
    "write only the keys that differ, in one commit of at most 10,000 keys and 8 MiB",
    variable=False,
    forms=DIFFERENCES_OR_OK,
)
PRUNE = Flag(
    ("--prune",),
    "write only the keys that differ, and delete the others with the --prefix; prompts like Delete --prefix",
    variable=False,
    danger="the keys that the source lacks will be permanently deleted",
    forms=DIFFERENCES_OR_OK,
)
ALL = Flag(
    ("--all",), "with --prune and no --prefix: delete all keys of the cluster that the source lacks", variable=False
)
BARE_PREFIX = Flag(("--bare-prefix",), "with --prune: accept a --prefix that doesn't end with / or :", variable=False)
YES = Flag(("--yes",), "skip the confirmation prompt of --prune", variable=False)
DRY_RUN = Flag(
    ("--dry-run",),
    "store nothing; list the keys that would stop the import, and print the first pairs, or with --atomic or "
    "--prune the differences",
    variable=False,
    forms=PAIRS,
)
PREFIX = Option(
    ("--prefix",),
    "prepend P to every key",
    parse_bytes,
    "P",
    variable=False,
    if_empty="store the keys under their own names; omit it if that is meant",
    completes="keys",
)
FROM_LINE = Option(("--from-line",), "start at line N (the first line is 1)", parse_count, "N", variable=False)
