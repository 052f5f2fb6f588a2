#!/usr/bin/env python3
"""Keeps a JSON file up to date with the keys under a prefix. Readers never see a partial file or listing.

raftkv local up
examples/config_file.py app/ app.json &
raftkv-kv put app/log_level debug
cat app.json
"""

import json
import sys
import time
from contextlib import suppress
from pathlib import Path

import raftkv


def write(file: Path, settings: dict[str, str]) -> None:
    temporary = file.with_name(f"{file.name}.tmp")
    temporary.write_text(json.dumps(settings, indent=2, sort_keys=True) + "\n", encoding="utf-8")
    temporary.replace(file)


def follow(kv: raftkv.SyncRaftKV, prefix: str, file: Path) -> None:
    settings: dict[str, str] = {}
    is_complete = False
    with kv.watch(prefix, initial=True) as watch:
        for event in watch:
            match event:
                case raftkv.Changes(changes):
                    for change in changes:
                        name = change.key.decode(errors="replace").removeprefix(prefix)
                        if change.value is None:  # deleted, expired, or a collection
                            settings.pop(name, None)
                        else:
                            settings[name] = change.value.decode(errors="replace")
                case raftkv.Reset():  # changes were missed, and a new listing follows
                    settings, is_complete = {}, False
                case raftkv.Synced():
                    is_complete = True
                case _:
                    continue
            if is_complete:
                write(file, settings)


def main(prefix: str, file: Path) -> None:
    with raftkv.connect() as kv, suppress(KeyboardInterrupt):
        while True:
            try:
                follow(kv, prefix, file)
            except raftkv.Unavailable as error:
                print(f"{file} may be out of date; retrying: {error}", file=sys.stderr)
                time.sleep(1)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(f"usage: {sys.argv[0]} PREFIX FILE")
    try:
        main(sys.argv[1], Path(sys.argv[2]))
    except (OSError, raftkv.RaftKVError) as failure:
        sys.exit(f"{sys.argv[0]}: {failure}")
