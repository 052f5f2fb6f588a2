"""Runs `raftkv secure` and `raftkv setup` in this process."""

from pathlib import Path

from click.testing import CliRunner

from raftkv.cli.tools.secure.command import secure
from raftkv.cli.tools.secure.setup import setup


def run(*arguments: str) -> str:
    return CliRunner().invoke(secure, arguments, standalone_mode=False, catch_exceptions=False).output


def set_up(line: str, stdin: bytes | None = None) -> str:
    """Set up the machine that is the folder `node`."""
    arguments = [*line.split(), "--dir", "node"]
    return CliRunner().invoke(setup, arguments, stdin, standalone_mode=False, catch_exceptions=False).output


def contents(directory: str) -> dict[str, bytes]:
    return {
        str(path.relative_to(directory)): path.read_bytes() for path in Path(directory).rglob("*") if path.is_file()
    }
