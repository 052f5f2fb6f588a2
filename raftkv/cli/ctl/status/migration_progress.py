"""How far migrations are, and how long they will take, from the groups' reports: pure functions, and their text.

The destination knows the bytes copied, and only the source has an estimate of the total. Either is missing while its
group has no leader. What is unknown is left out rather than guessed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from raftkv.cli.ctl.status.health import MoveHealth
from raftkv.cli.output.results import count, size_text

COPIED_PHASES = ("changes", "handover", "release")
"""In these phases the whole shard has been copied once, so the bytes copied replace the estimate."""


class Progress(NamedTuple):
    """The progress of one migration or of several. None stands for unknown."""

    done_bytes: int
    total_bytes: int | None
    bytes_per_s: int | None
    left_s: float | None
    is_blocked: bool

    def __str__(self) -> str:
        """`120.0 MB of about 400.0 MB, 25.0 MB/s, about 11 s left`"""
        total = " copied" if self.total_bytes is None else f" of about {_amount(self.total_bytes)}"
        parts = [_amount(self.done_bytes) + total]
        if self.bytes_per_s:
            parts.append(f"{_amount(self.bytes_per_s)}/s")
        if self.is_blocked:
            parts.append("partly blocked" if self.bytes_per_s else "blocked")
        elif self.left_s == 0:
            parts.append("finishing")
        else:
            parts.append("time left unknown" if self.left_s is None else f"about {_duration(self.left_s)} left")
        return ", ".join(parts)


def progress_of(moves: Sequence[MoveHealth]) -> Progress:
    """Return the combined progress of the `moves`. Destinations work in parallel, so the slowest sets the time left."""
    by_target: dict[int, list[MoveHealth]] = {}
    for move in moves:
        by_target.setdefault(move.target, []).append(move)
    is_blocked = any(move.waits_for is not None for move in moves)
    done_bytes = sum(move.size_bytes for move in moves)
    remaining_bytes = _sum([_remaining_bytes(move) for move in moves])
    times_s = [_left_s(arriving) for arriving in by_target.values()]
    return Progress(
        done_bytes,
        None if remaining_bytes is None else done_bytes + remaining_bytes,
        _rate(moves),
        None if is_blocked or None in times_s else max(filter(None, times_s), default=0.0),
        is_blocked,
    )


def in_flight(moves: Sequence[MoveHealth]) -> list[MoveHealth]:
    """Return the migrations whose shard hasn't arrived."""
    return [move for move in moves if move.phase != "release"]


def shard_lines(moves: Sequence[MoveHealth], overall_left_s: float | None) -> list[str]:
    """Return a line for each shard whose copy has begun and that hasn't arrived.

    A shard speeds up when others finish, so it takes no longer than `overall_left_s`.
    """
    lines = []
    for move in in_flight(moves):
        progress = progress_of([move])
        if progress.left_s and overall_left_s:
            progress = progress._replace(left_s=min(progress.left_s, overall_left_s))
        if move.size_bytes:
            lines.append(f"  shard {move.shard}: {progress}")
    return lines


def summary_lines(moves: Sequence[MoveHealth]) -> list[str]:
    """Return the overall progress of the shards that haven't arrived; nothing if there are none."""
    coming = in_flight(moves)
    return [f"migrating {count(len(coming), 'shard')}: {progress_of(coming)}"] if coming else []


def _remaining_bytes(move: MoveHealth) -> int | None:
    if move.phase in COPIED_PHASES:
        return 0
    return None if move.estimated_bytes is None else max(0, move.estimated_bytes - move.size_bytes)


def _rate(moves: Sequence[MoveHealth]) -> int | None:
    return _sum([move.bytes_per_s if move.waits_for is None else 0 for move in moves])


def _left_s(moves: Sequence[MoveHealth]) -> float | None:
    remaining_bytes, bytes_per_s = _sum([_remaining_bytes(move) for move in moves]), _rate(moves)
    if remaining_bytes == 0:  # a copy that has outrun its estimate may go on for any time
        return None if any(move.phase == "copy" and move.size_bytes for move in moves) else 0.0
    return remaining_bytes / bytes_per_s if remaining_bytes and bytes_per_s else None


def _sum(numbers: Sequence[int | None]) -> int | None:
    return None if None in numbers else sum(filter(None, numbers))


def _amount(size_bytes: int) -> str:
    return f"{size_bytes / 1e9:.2f} GB" if size_bytes >= 1e9 else size_text(size_bytes)


def _duration(seconds: float) -> str:
    if seconds < 100:
        return f"{max(1, round(seconds))} s"
    hours, minutes = divmod(round(seconds / 60), 60)
    return f"{hours} h {minutes} min" if hours else f"{minutes} min"
