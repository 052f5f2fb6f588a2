"""The click type of every option or argument that names a file or directory to be written."""

from __future__ import annotations

import os
from typing import Any

import click

from raftkv.protocol.local_paths import check_local


class WrittenPath(click.Path):
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "":  # pathlib would make it the current directory
            self.fail("the path is empty; is a shell variable unset?", param, ctx)
        try:
            check_local(os.fsdecode(value))  # before pathlib drops a leading ./
        except ValueError as error:
            self.fail(str(error), param, ctx)
        return super().convert(value, param, ctx)
