"""The click command `raftkv check`, which runs the history checkers. Its option has no variable and no setting."""

from __future__ import annotations

import sys

import click

from raftkv.cli import interrupts
from raftkv.protocol.durations import parse_duration
from raftkv.sim.check.file import check_files
from raftkv.sim.check.linearizability import DEADLINE_S


@click.command()
@click.argument("files", metavar="FILE...", nargs=-1, required=True)
@click.option(
    "--deadline",
    "deadline_s",
    type=parse_duration,
    default=f"{DEADLINE_S:g}",
    show_default=True,
    metavar="SECONDS",
    help="Time limit per file; if exceeded, the verdict is undecided.",
)
def check(files: tuple[str, ...], deadline_s: float) -> int:
    """Check recorded histories for linearizability, exactly-once appends and strict serializability.

    \b
      raftkv check history.jsonl
      raftkv check --deadline 600 run1.jsonl run2.jsonl

    Each FILE is a history in JSON Lines format, which `raftkv manual histories` describes.
    """
    interrupts.raise_once()
    return check_files(files, sys.stdout, sys.stderr, deadline_s=deadline_s)
