"""The click command `raftkv sim`, which runs the simulator. Its options have no variables and no settings."""

from __future__ import annotations

import click

from raftkv.cli import interrupts
from raftkv.cli.settings.written_path import check_written
from raftkv.protocol.durations import parse_duration
from raftkv.sim.main import simulate
from raftkv.sim.scenario import names

_NUMBER_MAX = 1e9


def _seed_range(text: str) -> range:
    first, dots, last = text.partition("..")
    if not dots or not first.isdigit() or not last.isdigit() or int(first) > int(last):
        raise ValueError(f"{text!r} is not a range A..B with A <= B")
    return range(int(first), int(last) + 1)


def _positive_duration(text: str) -> float:
    seconds = parse_duration(text)
    _check_positive(seconds, text)
    return seconds


def _positive_integer(text: str) -> int:
    try:
        number = int(text)
    except ValueError:
        number = 0
    _check_positive(number, text)
    return number


def _check_positive(number: float, text: str) -> None:
    if not 0 < number < _NUMBER_MAX:
        raise ValueError(f"{text!r} is not a positive number")


@click.command()
@click.option("--seed", type=int, metavar="N", help="Run one seed.")
@click.option("--seeds", type=_seed_range, metavar="A..B", help="Run seeds A to B, inclusive.")
@click.option(
    "--scenario", default="mix", show_default=True, metavar="FILE", help=f"A TOML file, or one of {', '.join(names())}."
)
@click.option("--virtual-seconds", type=_positive_duration, metavar="S", help="Override the scenario's duration.")
@click.option(
    "--jobs",
    type=_positive_integer,
    default="1",
    show_default=True,
    metavar="N",
    help="Number of seeds to run in parallel.",
)
@click.option(
    "-o",
    "--output",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    help="Output format; json prints one object per seed.",
)
@click.option("--history", type=check_written, metavar="FILE", help="Write the history to FILE (single seed only).")
@click.option("--log", is_flag=True, help="Print the daemons' logs with virtual timestamps.")
def sim(
    seed: int | None,
    seeds: range | None,
    scenario: str,
    virtual_seconds: float | None,
    jobs: int,
    output: str,
    history: str | None,
    log: bool,
) -> int:
    """Run the real daemons in a deterministic simulation with fault injection.

    \b
      raftkv sim --seed 42                run one seed; a seed always produces the same history
      raftkv sim --seeds 1..100 --jobs 2  run many seeds, and list the rare states they reached
      raftkv sim --seed 42 --log          also print the daemons' logs
    """
    if seed is not None:
        if seeds is not None:
            raise click.UsageError("--seed and --seeds can't be combined")
        seeds = range(seed, seed + 1)
    if seeds is None:
        raise click.UsageError("--seed or --seeds is required")
    interrupts.raise_once()
    return simulate(
        seeds,
        scenario,
        virtual_seconds=virtual_seconds,
        jobs=jobs,
        prints_json=output == "json",
        history_path=history,
        prints_logs=log,
    )
