"""Fuzz a parser with atheris. A finding ends the run, and its input is saved in the directory."""

import argparse
import gc
import importlib
import os
import random
import signal
import sys
import time
from pathlib import Path
from types import FunctionType

from tests.fuzz import TARGETS
from tests.fuzz.mutations import mutate_encoded

INPUT_BYTES_MAX = 4096
RESIDENT_MB_MAX = 512
INPUT_S_MAX = 30


def fuzz(target, directory, minutes):
    try:
        import atheris
    except ImportError:
        sys.exit("atheris is not installed: pip install -e '.[fuzz]'")
    corpus = directory / "corpus"
    corpus.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(target.seeds()):
        (corpus / f"seed-{number}").write_bytes(seed)
    prefixes = tuple(f"raftkv.{name}" for name in target.INSTRUMENTED)
    for each in gc.get_objects():
        if type(each) is FunctionType and str(each.__module__).startswith(prefixes):
            atheris.instrument_func(each)

    def mutate(data, bytes_max, seed):
        mutant = None
        if seed % 3 and hasattr(target, "CODEC"):
            mutant = mutate_encoded(data, *target.CODEC, random.Random(seed))
        return mutant if mutant and len(mutant) <= bytes_max else atheris.Mutate(data, bytes_max)

    end_s = time.process_time() + 60 * minutes

    def run(data):
        target.run(data)
        if time.process_time() > end_s:  # libFuzzer's own limit is in wall-clock time
            os.kill(os.getpid(), signal.SIGUSR1)

    limits = [f"-max_len={INPUT_BYTES_MAX}", f"-rss_limit_mb={RESIDENT_MB_MAX}", f"-timeout={INPUT_S_MAX}"]
    output = [f"-artifact_prefix={directory}/", "-print_final_stats=1", str(corpus)]
    atheris.Setup([sys.argv[0], *limits, *output], run, custom_mutator=mutate)
    atheris.Fuzz()


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("target", choices=TARGETS)
    parser.add_argument("--minutes", type=float, default=10, help="CPU time (default: %(default)s)")
    parser.add_argument("--directory", type=Path, default="build/fuzz", help="for the inputs (default: %(default)s)")
    parser.add_argument("--replay", type=Path, metavar="FILE", help="run one saved input, without atheris")
    options = parser.parse_args()
    target = importlib.import_module(f"tests.fuzz.{options.target}")
    if options.replay:
        print(target.run(options.replay.read_bytes()))
    else:
        fuzz(target, options.directory / options.target, options.minutes)


if __name__ == "__main__":
    main()
