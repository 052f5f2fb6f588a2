"""Client settings and cluster discovery: environment variables, then the settings file, then `raftkv local`.

The CLI and `raftkv.connect` share this module. One-shot commands import it, so it avoids slow imports, even pathlib.
The settings file is `$XDG_CONFIG_HOME/raftkv/config.toml`:

    controllers = ["10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"]
    timeout = 5                      # seconds, or "500ms"
    output = "json"
    tls_cert = "client.crt"          # relative to this file's directory
    tls_key = "client.key"
    tls_ca = "ca.crt"
    user = "app"
    password_file = "app.secret"     # or, instead of a user: cluster_key = "cluster.key"
    insecure = true                  # allows a secret beyond loopback without TLS
    protected = true                 # the command-line clients mark the prompt and the confirmations

    [contexts.staging]               # for `--context staging`; it takes the same keys
    controllers = ["10.1.0.1:7000"]

    [daemon]                         # for `raftkv node`, `controller`, `shardkv` and `coordinator`
    log_format = "json"

RAFTKV_CONFIG specifies another file, which must exist; if it is empty, no file is read. An invalid setting is never
silently ignored: it is an error that names the file and key. The TOML parser is imported only if a file exists, because
the import slows the startup of every command.
"""

# ruff: noqa: PTH111, PTH117, PTH118, PTH120
from __future__ import annotations

import os

from raftkv.protocol.addresses import split_address

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from typing import Any

VARIABLE = "RAFTKV_CONFIG"
CONTEXT_VARIABLE = "RAFTKV_CONTEXT"
SELECTING_VARIABLES = (CONTEXT_VARIABLE, "RAFTKV_CONTROLLERS", "RAFTKV_DATA_DIR")
"""The variables that select a cluster. Each overrides the following ones."""
DAEMON, CONTEXTS = "daemon", "contexts"
OUTPUTS = ("plain", "json", "table")
TLS_KEYS = ("tls_cert", "tls_key", "tls_ca")
FILE_KEYS = (*TLS_KEYS, "password_file", "cluster_key")
CLUSTER_KEYS = ("controllers", "user", "password", *FILE_KEYS)
"""The settings that belong to one cluster. A context inherits none of them, so no secret reaches another cluster."""
OWN_KEYS = ("user", "password_file", "cluster_key", "tls_cert", "tls_key", "insecure")
"""The settings of the file that apply only to its own controllers. Its CA applies to any, so that TLS stays on."""
SWITCH_TEXTS = {**dict.fromkeys(("1", "true", "yes", "on"), True), **dict.fromkeys(("0", "false", "no", "off"), False)}
_PATH_KEYS = (*FILE_KEYS, "data_dir", "audit_log")
TIMEOUT_S_DEFAULT = 10.0
STATE_FILE = "cluster.json"
STATE_FORMAT = 1
"""The file in which `raftkv local` describes its cluster, and the version of its format."""


class BadSettings(ValueError):
    """A setting can't be used. The text says in one line which, and why."""


class SettingsFile:
    """The tables of the settings file. `path` is where it is, or would be; None if no file is to be read."""

    def __init__(
        self,
        path: str | None,
        client: Mapping[str, Any] | None = None,
        daemon: Mapping[str, Any] | None = None,
        contexts: Mapping[str, Mapping[str, Any]] | None = None,
    ) -> None:
        self.path = path
        self.client = client or {}
        self.daemon = daemon or {}
        self.contexts = contexts or {}

    def in_context(self, name: str, environment: Mapping[str, str]) -> tuple[Mapping[str, str], dict[str, Any]]:
        """Return the variables and the file's settings that apply to a client. Raise BadSettings.

        `name` is that of a context, or empty.
        """
        if not name:
            return environment, dict(self.client)
        if name not in self.contexts:
            known = f"it has {', '.join(self.contexts)}" if self.contexts else f"add a table [{CONTEXTS}.NAME]"
            raise BadSettings(f"unknown context {name!r} in {self.path or 'the settings file'}; {known}")
        ignored = {f"RAFTKV_{key.upper()}" for key in CLUSTER_KEYS}
        inherited = {key: value for key, value in self.client.items() if key not in (*CLUSTER_KEYS, "insecure")}
        variables = {variable: text for variable, text in environment.items() if variable not in ignored}
        return variables, {**inherited, **self.contexts[name]}


def context_name(given: Mapping[str, Any], environment: Mapping[str, str]) -> str:
    """Return the selected context, or an empty name. Controllers among the `given` options override the variable.

    Raise BadSettings if the option or variable that selects the cluster is empty. It probably comes from an unset
    variable, and ignoring it would select another cluster.
    """
    for option in ("context", "controllers"):
        if given.get(option) is not None and not given[option]:
            raise BadSettings(f"--{option} is empty; name a cluster, or omit the option to use the default cluster")
    if given.get("context") or given.get("controllers"):
        return str(given.get("context") or "")
    variable = next((name for name in SELECTING_VARIABLES if name in environment), None)
    if variable is not None and not environment[variable]:
        raise BadSettings(f"{variable} is empty; name a cluster, or unset the variable to use the default cluster")
    return environment.get(CONTEXT_VARIABLE, "")


def client_settings(
    environment: Mapping[str, str], given: Mapping[str, Any] | None = None
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the client settings of the variables and of the file, by their keys in the file. Raise BadSettings.

    The `given` options may select a context.
    """
    environment, file = read_file(environment).in_context(context_name(given or {}, environment), environment)
    variables = access_variables(environment)
    for key, parse in CLIENT_KEYS.items():
        variable = f"RAFTKV_{key.upper()}"
        if text := environment.get(variable):
            try:
                variables[key] = parse(text)
            except ValueError as error:
                raise BadSettings(f"{variable}: {error}") from None
    return variables, file


def access_variables(environment: Mapping[str, str]) -> dict[str, Any]:
    """Return the TLS files, credentials and switch that variables set. Only a variable can hold the password itself."""
    found: dict[str, Any] = {key: environment.get(f"RAFTKV_{key.upper()}") for key in ("user", "password", *FILE_KEYS)}
    found["insecure"] = insecure_variable(environment)
    return {key: text for key, text in found.items() if text is not None}


def insecure_variable(environment: Mapping[str, str]) -> bool | None:
    """Return RAFTKV_INSECURE. Unlike credentials, it applies to every cluster that the process uses."""
    return SWITCH_TEXTS.get(environment.get("RAFTKV_INSECURE", "").lower())


# ---- the settings file


def path_of(environment: Mapping[str, str]) -> str | None:
    """Return the path of the settings file; None if RAFTKV_CONFIG is empty, or no home directory is known."""
    given = environment.get(VARIABLE)
    if given is not None:
        return given or None
    try:
        return os.path.join(_base(environment.get("XDG_CONFIG_HOME", ""), ".config"), "raftkv", "config.toml")
    except RuntimeError:
        return None


def read_file(environment: Mapping[str, str]) -> SettingsFile:
    """Return the file's settings, which are empty without a file. Raise BadSettings."""
    path = path_of(environment)
    if path is None:
        return SettingsFile(path)
    try:
        with open(path, "rb") as file:
            data = file.read()
    except (FileNotFoundError, NotADirectoryError):
        if environment.get(VARIABLE):
            raise BadSettings(f"{path}: no such file (specified by {VARIABLE})") from None
        return SettingsFile(path)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else str(error)
        raise BadSettings(f"can't read the configuration file {path}: {reason}") from None
    import tomllib

    try:
        text = data.decode().removeprefix("\ufeff")  # some editors write a byte-order mark
        settings = tomllib.loads(text if "\n" in text else text.replace("\r", "\n"))
    except UnicodeDecodeError as error:
        what = "UTF-16" if data.startswith((b"\xff\xfe", b"\xfe\xff")) else f"not UTF-8: {error}"
        raise BadSettings(f"{path} is {what}: save it as UTF-8") from None
    except ValueError as error:
        raise BadSettings(f"{path} is not TOML: {error}") from None
    daemon = _table(path, DAEMON, settings.pop(DAEMON, {}))
    if "accept_log_tail" in daemon:
        raise BadSettings(f"{path}: {DAEMON}.accept_log_tail can lose writes at every start; use the option, once")
    contexts = {}
    for name, table in _table(path, CONTEXTS, settings.pop(CONTEXTS, {})).items():
        contexts[name] = _parsed(path, f"{CONTEXTS}.{name}.", _TABLE_KEYS, _table(path, f"{CONTEXTS}.{name}", table))
        if "controllers" not in table:
            raise BadSettings(f"{path}: {CONTEXTS}.{name}.controllers is missing; a context doesn't inherit them")
    client = _parsed(path, "", _TABLE_KEYS, settings)
    return SettingsFile(path, client, _parsed(path, f"{DAEMON}.", DAEMON_KEYS, daemon), contexts)


def _table(path: str, name: str, value: Any) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise BadSettings(f"{path}: {name} must be a table: [{name}]")
    return value


def _parsed(
    path: str, prefix: str, known: Mapping[str, Callable[[Any], Any]], settings: Mapping[str, Any]
) -> dict[str, Any]:
    """Check the settings of one table of the file, and convert their values.

    `known` has the function that converts a value, by key. Raises BadSettings, also for any other key.
    """
    parsed: dict[str, Any] = {}
    for key, value in settings.items():
        if key not in known:
            raise BadSettings(f"{path}: unknown key {prefix}{key}; valid keys are {', '.join(known)}")
        try:
            parsed[key] = known[key](value)
            if key in _PATH_KEYS:
                parsed[key] = os.path.join(os.path.dirname(path), _expanded(parsed[key]))
        except (ValueError, RuntimeError) as error:  # RuntimeError: no home directory is known
            raise BadSettings(f"{path}: {prefix}{key}: {error}") from None
    return parsed


def _text(value: Any) -> str:
    if not isinstance(value, str) or not value:
        raise ValueError(f"{value!r} is not a quoted string")
    return value


def _addresses(value: Any) -> tuple[str, ...]:
    texts = value if isinstance(value, list) else [value]
    if not all(isinstance(text, str) for text in texts):
        raise ValueError(f'{value!r} is not a list of strings, such as ["10.0.0.1:7000", "10.0.0.2:7000"]')
    return parse_controllers(",".join(texts))


def _seconds(value: Any, days_max: int = 1) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        raise ValueError(f'{value!r} is not a duration; use seconds, such as 10 or 0.5, or "500ms"')
    return parse_seconds(str(value), days_max=days_max)


SCRUB_INTERVAL_DAYS_MAX = 365


def _scrub_interval(value: Any) -> float:
    return _seconds(value, SCRUB_INTERVAL_DAYS_MAX)


def parse_output(value: Any) -> str:
    if not isinstance(value, str) or value.lower() not in OUTPUTS:
        raise ValueError(f"{value!r} is not one of {', '.join(OUTPUTS)}")
    return value.lower()


def _boolean(value: Any) -> bool:
    if not isinstance(value, bool):
        raise ValueError(f"{value!r} is neither true nor false")
    return value


def parse_switch(value: Any) -> bool:
    return _boolean(SWITCH_TEXTS.get(value.lower(), value) if isinstance(value, str) else value)


def _number(value: Any) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise ValueError(f"{value!r} is not a whole number")
    return value


_TLS_KEYS: dict[str, Callable[[Any], Any]] = dict.fromkeys(TLS_KEYS, _text)
CLIENT_KEYS: dict[str, Callable[[Any], Any]] = {
    "controllers": _addresses,
    "timeout": _seconds,
    "output": parse_output,
    **_TLS_KEYS,
    **dict.fromkeys(("user", "password_file", "cluster_key"), _text),
    "insecure": parse_switch,
}
_TABLE_KEYS = {**CLIENT_KEYS, "protected": _boolean}
"""The keys of a context and of the top of the file. No option or variable can turn `protected` off."""
DAEMON_KEYS: dict[str, Callable[[Any], Any]] = {
    "controllers": _addresses,
    **dict.fromkeys(("snapshot_entries", "snapshot_bytes", "snapshot_bytes_per_s"), _number),
    **dict.fromkeys(("cache_bytes", "move_bytes_per_s", "watch_history_bytes"), _number),
    **dict.fromkeys(("reads", "log_level", "log_format", "cluster_key", "tls_mode", "tls_clients"), _text),
    **dict.fromkeys(("notify_keyspace_events", "redis_mode", "redis_errors", "auth", "audit_log", "zone"), _text),
    **dict.fromkeys(("listen", "advertise", "metrics_listen", "redis_listen", "data_dir"), _text),
    **dict.fromkeys(("election_timeout", "heartbeat_interval", "slow_threshold"), _seconds),
    "scrub_interval": _scrub_interval,
    **dict.fromkeys(("scrub_bytes_per_s", "max_replicas"), _number),
    "redis_timeout": _seconds,
    "replace_previous": _boolean,
    "insecure": parse_switch,
    "join": _addresses,
    **_TLS_KEYS,
}


# ---- values


def age_text(age_ms: int) -> str:
    """Format a duration with its two largest units: `7s`, `5m12s`, `3h05m`, `2d04h`."""
    minutes, seconds = divmod(age_ms // 1000, 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days}d{hours:02}h"
    if hours:
        return f"{hours}h{minutes:02}m"
    return f"{minutes}m{seconds:02}s" if minutes else f"{seconds}s"


def parse_seconds(text: str, *, may_be_zero: bool = False, days_max: int = 1) -> float:
    """Convert a timeout or an interval to seconds. Raises ValueError."""
    from raftkv.protocol.durations import DAY_S, parse_duration

    return parse_duration(text, days_max * DAY_S, may_be_zero=may_be_zero)


def parse_controllers(text: str) -> tuple[str, ...]:
    """Return the addresses in `HOST:PORT,HOST:PORT,…`. Blanks may stand for commas. Raises ValueError."""
    addresses = tuple(text.replace(",", " ").split())
    if not addresses:
        raise ValueError("specify at least one HOST:PORT")
    for address in addresses:
        split_address(address)
    return addresses


# ---- the cluster of `raftkv local`


def local_data_dir() -> str:
    """Return RAFTKV_DATA_DIR, or else `$XDG_DATA_HOME/raftkv/local`. Raise RuntimeError without a home directory."""
    given = os.environ.get("RAFTKV_DATA_DIR")
    return given or os.path.join(_base(os.environ.get("XDG_DATA_HOME", ""), ".local/share"), "raftkv", "local")


def local_controllers() -> tuple[str, ...]:
    """Return the addresses of the local cluster's controllers; empty if `local_data_dir` has no cluster."""
    try:
        with open(os.path.join(local_data_dir(), STATE_FILE), "rb") as file:
            import json

            state = json.loads(file.read())
        if state["format"] != STATE_FORMAT:
            return ()
        return tuple(process["addr"] for process in state["processes"] if process["role"] == "controller")
    except (OSError, ValueError, RuntimeError, KeyError, TypeError):
        return ()


def _base(given: str, in_home: str) -> str:
    return given if os.path.isabs(given) else _expanded(f"~/{in_home}")


def _expanded(path: str) -> str:
    expanded = os.path.expanduser(path)
    if expanded.startswith("~"):
        raise RuntimeError("the home directory is unknown")
    return expanded
