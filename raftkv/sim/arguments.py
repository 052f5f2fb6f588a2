"""The argument parser of `raftkv sim` and `raftkv check`."""

from __future__ import annotations

import argparse
import sys
from typing import NoReturn

from raftkv.protocol.durations import parse_duration


class OneLineParser(argparse.ArgumentParser):
    """Reports bad arguments in one line, and exits with status 2. argparse itself prints the usage before the error."""

    def error(self, message: str) -> NoReturn:
        sys.stderr.write(f"{self.prog}: {message}; see `{self.prog} --help`\n")
        sys.exit(2)


def duration(text: str) -> float:
    """The type of an option that takes a duration. argparse would hide the text of a ValueError."""
    try:
        return parse_duration(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
