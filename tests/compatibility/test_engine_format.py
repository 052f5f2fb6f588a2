"""The baseline opens an engine's directory that today's code wrote, and today's code one of the baseline."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compatibility.old_release import old_environment

WRITE = """
import asyncio, random, sys
from raftkv.storage.rocks.engine import RocksEngine

async def main(directory, copy, seed):
    rng = random.Random(seed)
    engine = RocksEngine(directory, write_buffer_bytes=1 << 16)
    for _ in range(8):
        engine.write({b"%05d" % rng.randrange(20_000): rng.randbytes(rng.randrange(200)) for _ in range(1000)})
        engine.write({b"%05d" % rng.randrange(20_000): b"text " * 2000 for _ in range(5)})
        engine.write({b"%05d" % rng.randrange(20_000): None for _ in range(200)})
        start = rng.randrange(20_000)
        engine.write({}, [(b"%05d" % start, b"%05d" % (start + 500))])
        await engine.flush()
    await engine.reclaim([(b"0", b"1")])
    engine.write({b"last": b"%d" % seed})
    await engine.checkpoint(copy, [b"last"])
    engine.close()

asyncio.run(main(sys.argv[1], sys.argv[2], int(sys.argv[3])))
"""

READ = """
import hashlib, json, sys
from raftkv.storage.rocks.engine import RocksEngine

engine = RocksEngine(sys.argv[1])
rows = list(engine.scan(b"", b"z"))
assert all(engine.get(key) == value for key, value in rows)
engine.close()
print(json.dumps([len(rows), hashlib.sha256(repr(rows).encode()).hexdigest(), rows[-1][1].decode()]))
"""


def run(release: str, program: str, *arguments: object) -> str:
    """What the program prints that imports the package of that release."""
    return subprocess.run(
        [sys.executable, "-c", program, *map(str, arguments)],
        env=old_environment() if release == "old" else None,
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    ).stdout


@pytest.mark.long
@pytest.mark.parametrize(("writer", "reader"), [("today", "old"), ("old", "today")])
def test_each_release_opens_what_the_other_wrote(tmp_path: Path, writer: str, reader: str) -> None:
    """All of it, also a checkpoint, and also after both have written to the same directory."""
    directory = tmp_path / "engine"
    for turn, (last, other) in enumerate([(writer, reader), (reader, writer), (writer, reader)]):
        copy = tmp_path / f"copy-{turn}"
        run(last, WRITE, directory, copy, turn)
        found = run(other, READ, directory)
        count, _, newest = json.loads(found)
        assert count > 5000 and newest == str(turn)
        assert found == run(last, READ, directory) == run(other, READ, copy)
