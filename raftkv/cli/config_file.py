"""Supplies option defaults for the commands of `raftkv` from the configuration file (`client/settings.py`)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from raftkv.cli.exit_codes import UsageError
from raftkv.client.settings import DAEMON, BadSettings, path_of, read_file

DAEMONS = ("node", "controller", "shardkv", "coordinator")


@dataclass(frozen=True, slots=True)
class Config:
    """The settings in the configuration file, by key: those for clients in `client`, those for daemons in `daemon`.

    `path` is where the file is, or would be; None if no file is to be read.
    """

    path: str | None
    client: Mapping[str, Any] = field(default_factory=dict)
    daemon: Mapping[str, Any] = field(default_factory=dict)

    def click_defaults(self) -> dict[str, Any]:
        """Return the settings as defaults of the options of `raftkv bench`, `raftkv shardkv` and so on.

        click uses them (`default_map`) for options that neither the command line nor the environment sets.
        """
        client = dict(self.client)
        if "timeout" in client:
            client["timeout_s"] = client.pop("timeout")
        output = {"output": client["output"]} if "output" in client else {}
        return {
            **{name: dict(client) for name in ("bench", "health", "top")},
            **{name: dict(self.daemon) for name in DAEMONS},
            "local": {"status": output},
            "salvage": output,
        }


def load(environment: Mapping[str, str]) -> Config:
    """Read the configuration file. Without a file the settings are empty. Raises UsageError if it can't be used."""
    try:
        return Config(path_of(environment), *read_file(environment))
    except BadSettings as error:
        raise UsageError(str(error)) from None


def where(config: Config, daemon: bool, key: str) -> str:
    """Return where a setting stands, for error messages: `/home/me/.config/raftkv/config.toml: daemon.reads`."""
    return f"{config.path}: {DAEMON + '.' if daemon else ''}{key}"
