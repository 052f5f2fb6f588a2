"""The click type of every option or argument that names a file or directory to be written."""

from __future__ import annotations

import os
from typing import Any

import click

from raftkv.protocol.local_paths import check_local


def check_written(path: str) -> str:
    """Return `path`. Raise ValueError if it is empty, or looks like a path on another host."""
    if not path:  # pathlib would make it the current directory
        raise ValueError("the path is empty; is a shell variable unset?")
    return check_local(path)


class WrittenPath(click.Path):
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            check_written(os.fsdecode(value))  # before pathlib drops a leading ./
        except ValueError as error:
            self.fail(str(error), param, ctx)
        return super().convert(value, param, ctx)
