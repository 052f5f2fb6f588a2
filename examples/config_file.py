#!/usr/bin/env python3
"""Keeps a JSON file up to date with the keys under a prefix. Readers never see half a file or transaction.

raftkv local up
examples/config_file.py '{app}/' app.json &
raftkv-kv put '{app}/log_level' debug
cat app.json

A watch is atomic only within a shard, and the hash tag {app} puts all keys in one. Without a tag, the file is
written only after the settings have not changed for a few seconds.
"""

import json
import re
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
    is_one_shard = bool(re.match(r"[^{]*\{[^}]+\}", prefix))
    if not is_one_shard:
        print(f"{prefix} has no {{hash tag}}: {file} is written only when changes pause", file=sys.stderr)
    settings: dict[str, str] = {}
    written: dict[str, str] | None = None
    is_listed, changed_at = False, time.monotonic()
    with kv.watch(prefix, initial=True) as watch:
        for event in watch:
            is_consistent = is_one_shard
            match event:
                case raftkv.Changes(changes):
                    for change in changes:
                        name = change.key.decode(errors="replace").removeprefix(prefix)
                        before = settings.pop(name, None)
                        if change.value is not None:  # else deleted, expired, or a collection
                            settings[name] = change.value.decode(errors="replace")
                        if settings.get(name) != before:
                            changed_at = time.monotonic()
                case raftkv.Reset():  # changes were missed, and a new listing follows
                    settings, is_listed = {}, False
                case raftkv.Synced():
                    is_listed, changed_at = True, time.monotonic()
                case raftkv.Progress(as_of) if as_of > changed_at:  # all shards have delivered their parts
                    is_consistent = True
            if is_listed and is_consistent and settings != written:
                write(file, settings)
                written = dict(settings)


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
