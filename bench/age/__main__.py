"""Age real daemons by a year of events, and compare the end with the first tenth.

    python -m bench.age [--only flushes,configurations,elections,repairs,clients] [--scale 1] [--data-dir DIR]

Each part ages two clusters: one by a tenth of its count, and one by all of it. The measurements restart daemons and add
a group, so they come last; no measured daemon restarts before. The first figures of a part show the trend of the long
run. `parts.py` describes the events, and `figures.py` the measurements.
"""

from __future__ import annotations

import tempfile
from functools import partial
from pathlib import Path

from bench.age.figures import Figures, measure, sizes, timed
from bench.age.parts import CLOCK_RATE, PARTS, Part, clients
from bench.common import parser_of

TENTHS = 10


def run(name: str, part: Part, tenths: int, data_dir: str | None) -> Figures:
    figures: Figures = {}
    tenth = max(1, part.count // TENTHS)
    with tempfile.TemporaryDirectory(dir=data_dir) as folder, part.start(Path(folder).resolve()) as (subject, age):
        measured = subject.measured()
        for done in range(1, tenths + 1):
            with timed(subject, "last tenth", figures):
                age(tenth)
            memory = [f"{key.split()[0]} {value:.1f}" for key, value in sizes(subject).items() if "memory" in key]
            took_s, cpu_s = (value / 1000 for value in figures.values())
            print(f"{done * tenth:9,} {name}: {took_s:.1f} s, CPU {cpu_s:.1f} s; MB: {', '.join(memory)}", flush=True)
        assert subject.measured() == measured, "a measured daemon has restarted"
        return figures | measure(subject)


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--only", default=",".join(PARTS), help="the parts to run, separated by commas")
    parser.add_argument("--scale", type=float, default=1.0, help="the fraction of the full counts")
    parser.add_argument("--clock-rate", type=int, default=CLOCK_RATE, help="the speed of cluster time in `clients`")
    arguments = parser.parse_args()
    for name in arguments.only.split(","):
        start, count = PARTS[name]
        if start is clients:
            start = partial(clients, clock_rate=arguments.clock_rate)
        part = Part(start, round(count * arguments.scale))
        young, old = (run(name, part, tenths, arguments.data_dir) for tenths in (1, TENTHS))
        print(f"{name:28} {'first tenth':>12} {'end':>12}  ratio")
        for figure, first in young.items():
            if first:
                print(f"{figure:28} {first:12,.1f} {old[figure]:12,.1f} {old[figure] / first:6.2f}", flush=True)


if __name__ == "__main__":
    main()
