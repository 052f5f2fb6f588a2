"""Supplies option defaults for the commands of `raftkv` from the configuration file (`client/settings.py`)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftkv.cli.exit_codes import UsageError
from raftkv.client.settings import DAEMON, BadSettings, SettingsFile, context_name, read_file

DAEMONS = ("node", "controller", "shardkv", "coordinator")
_PARAMETERS = {
    "timeout": "timeout_s",
    "election_timeout": "election_timeout_ms",
    "heartbeat_interval": "heartbeat_interval_ms",
    "redis_timeout": "redis_timeout_s",
    "slow_threshold": "slow_threshold_s",
    "scrub_interval": "scrub_interval_s",
}
"""The keys whose click parameters have another name."""


def load(environment: Mapping[str, str]) -> SettingsFile:
    """Read the configuration file. Without a file the settings are empty. Raises UsageError if it can't be used."""
    try:
        return read_file(environment)
    except BadSettings as error:
        raise UsageError(str(error)) from None


def selected_context(given: Mapping[str, Any], environment: Mapping[str, str]) -> str:
    """Like `settings.context_name`, but raises UsageError."""
    try:
        return context_name(given, environment)
    except BadSettings as error:
        raise UsageError(str(error)) from None


def in_context(
    config: SettingsFile, name: str, environment: Mapping[str, str]
) -> tuple[Mapping[str, str], dict[str, Any]]:
    """Like `SettingsFile.in_context`, but raises UsageError."""
    try:
        return config.in_context(name, environment)
    except BadSettings as error:
        raise UsageError(str(error)) from None


def click_defaults(config: SettingsFile) -> dict[str, Any]:
    """Return the settings as defaults of the options of `raftkv bench`, `raftkv shardkv` and so on.

    click uses them (`default_map`) for options that neither the command line nor the environment sets.
    """
    output = {"output": config.client["output"]} if "output" in config.client else {}
    return {
        **{name: by_parameter(config.client) for name in ("bench", "health", "http", "top")},
        **{name: by_parameter(config.daemon) for name in DAEMONS},
        "local": {"status": output},
        "salvage": output,
    }


def by_parameter(settings: Mapping[str, Any]) -> dict[str, Any]:
    return {_PARAMETERS.get(key, key): value for key, value in settings.items()}


def where(config: SettingsFile, daemon: bool, parameter: str) -> str:
    """Return where a setting stands, for error messages: `/home/me/.config/raftkv/config.toml: daemon.reads`."""
    key = next((key for key, name in _PARAMETERS.items() if name == parameter), parameter)
    return f"{config.path}: {DAEMON + '.' if daemon else ''}{key}"
