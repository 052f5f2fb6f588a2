"""Keeps the administrator's context in the settings file up to date.

A context belongs to a directory of `raftkv secure` if its cluster key is in there. No other part of the file is
changed, so it is edited as text, and the result is parsed to prove that.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import tomllib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.output.printers import note
from raftkv.cli.settings import config_file
from raftkv.cli.tools.secure import directory as layout
from raftkv.cli.tools.secure import staging
from raftkv.client.settings import CONTEXTS


class Context:
    """The context of `directory`, or of `old`, which that replaces."""

    def __init__(self, directory: Path, old: Path | None, name: str | None) -> None:
        """Raise LocalFailure if the `name` is taken. A default name that is taken only makes `save` say so."""
        self._directory = directory.resolve()
        self._is_new = not ((old or directory) / layout.CA).exists()
        self._file = config_file.load(os.environ)
        folders = {each.resolve() / step for each in (directory, old or directory) for step in ("", layout.STEPS[0])}
        contexts = self._file.contexts
        keys = {each: Path(table["cluster_key"]) for each, table in contexts.items() if "cluster_key" in table}
        self._own = [each for each, key in keys.items() if key.parent.resolve() in folders]
        self._name = name or next(iter(self._own), self._directory.name)
        self._is_taken = self._name in contexts and self._name not in self._own
        if self._is_taken and name:
            raise LocalFailure(
                f"the context {name!r} in {self._file.path} is another cluster's; choose another name, or if its "
                "directory has moved, correct its paths"
            )

    def save(self, join: Sequence[str], join_before: Sequence[str]) -> str:
        """Return the shell command that selects the cluster. A failure is only reported: admin.env works too."""
        step = self._directory / layout.STEPS[0]
        folder = step if step.is_dir() else self._directory  # during a rotation, only these files suit every host
        try:
            if self._file.path is None:
                raise ValueError("RAFTKV_CONFIG is empty, or the home directory is unknown")
            if self._is_taken:
                raise ValueError("another cluster has that name; run the command again with --context NAME")
            path = Path(self._file.path)
            text = path.read_bytes().decode().removeprefix("\ufeff") if path.exists() else ""
            for name in dict.fromkeys([self._name, *self._own]):
                present = self._file.contexts.get(name, {}).get("controllers")
                is_edited = present and not self._is_new and list(present) != list(join_before)
                values: dict[str, Any] = {} if is_edited else {"controllers": list(join)}
                values |= {"tls_ca": str(folder / layout.CA), "cluster_key": str(folder / layout.CLUSTER_KEY)}
                text = _with_context(text, name, values)
            path.parent.mkdir(parents=True, exist_ok=True)
            if staging.replace(path, text.encode(), 0o600):
                click.echo(f"context {self._name}: saved in {click.format_filename(path)}")
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or error
            note(f"raftkv: the context {self._name!r} is not saved in {self._file.path or 'a file'}: {reason}")
            admin_env = shlex.quote(click.format_filename(folder / layout.ADMIN_ENV))
            return f". {admin_env}; export RAFTKV_CONTROLLERS={shlex.quote(','.join(join))}"
        return f"export RAFTKV_CONTEXT={shlex.quote(self._name)}"


def _with_context(text: str, name: str, values: Mapping[str, Any]) -> str:
    """Return the file's text with these values in a context. Raise ValueError if its layout prevents that."""
    wanted = tomllib.loads(text)
    is_new = name not in wanted.setdefault(CONTEXTS, {})
    table = wanted[CONTEXTS].setdefault(name, {})
    key = name if re.fullmatch(r"[\w-]+", name, re.ASCII) else json.dumps(name, ensure_ascii=False)
    header = f"[{CONTEXTS}.{key}]"
    if is_new:
        text += ("" if not text else "\n" if text.endswith("\n") else "\n\n") + header + "\n"
    for setting, value in values.items():
        if table.get(setting) != value:
            before, found, rest = text.partition(header)
            line = f"{setting} = {json.dumps(value, ensure_ascii=False)}"
            if old := setting in table and re.search(rf"""(?m)^[ \t]*{setting} *= *(\[[^#=]*\]|".*?"|'.*?')""", rest):
                text = before + found + rest[: old.start()] + line + rest[old.end() :]
            elif is_new:
                text += line + "\n"
            table[setting] = value
    with suppress(tomllib.TOMLDecodeError):
        if tomllib.loads(text) == wanted:
            return text
    raise ValueError(f"it can't be edited safely; set {', '.join(f'{k} = {json.dumps(v)}' for k, v in values.items())}")
