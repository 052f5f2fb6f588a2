#!/usr/bin/env python3
"""Load a CSV file of any size: each row is stored as JSON, under PREFIX followed by the row's first column.

raftkv local up
examples/bulk_load.py users.csv user:
"""

import csv
import json
import sys
from collections.abc import Iterator

import raftkv


def pairs(path: str, prefix: str) -> Iterator[tuple[str, str]]:
    with open(path, newline="", encoding="utf-8-sig") as file:
        for row in csv.DictReader(file):
            yield prefix + next(iter(row.values())), json.dumps(row)


def main(path: str, prefix: str) -> None:
    with raftkv.connect() as kv:
        try:
            kv.put_many(pairs(path, prefix))  # consumes the generator in chunks, so memory stays bounded
        except raftkv.OutcomeUnknown as error:  # put_many is not atomic, but it is safe to repeat
            sys.exit(f"{error}\nSome rows may be missing: run the same command again.")
        print(f"{kv.count(prefix)} keys begin with {prefix}")


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit("usage: bulk_load.py FILE PREFIX")
    main(sys.argv[1], sys.argv[2])
