"""An engine that downloads on demand reads the same rows as one that has all files, or fails."""

import asyncio
import random
import zlib
from contextlib import closing
from itertools import islice

import pytest

from raftkv.backup.errors import FileDamaged
from raftkv.backup.sparse import SparseDirectory
from raftkv.storage.checkpoint import Part
from raftkv.storage.errors import EngineFailed
from raftkv.storage.rocks.engine import RocksEngine
from tests.buckets.backups import Files, bucket_at

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("proxy", "no_timers")]


def key(number):
    return b"%05d" % number


async def write_engine(path, seed=0):
    """Write three overlapping tables with deletions and range deletes. Return the rows and the checkpoint's files."""
    rng, rows = random.Random(seed), {}
    with closing(RocksEngine(str(path / "engine"), compacts=False)) as engine:
        for table in range(3):
            start, end = key(2_000 * table), key(2_000 * table + 500)
            changes = {key(n): rng.randbytes(600) if n % 7 != table else None for n in rng.sample(range(9_000), 4_000)}
            engine.write(changes, [(start, end)])
            await engine.flush()
            rows = {name: value for name, value in rows.items() if not start <= name < end} | changes
        await engine.checkpoint(str(path / "copy"))
    files = {each.name: each.read_bytes() for each in (path / "copy").iterdir()}
    return {name: value for name, value in sorted(rows.items()) if value}, files


class Saved:
    """An engine's checkpoint in a bucket."""

    def __init__(self, objects, url, path):
        self.objects, self.url, self.path = objects, url, path
        self.rows, files = asyncio.run(write_engine(path))
        parts = tuple(Part(name, len(content), zlib.crc32(content)) for name, content in sorted(files.items()))
        self.group = Files("a").manifest.groups[0]._replace(parts=parts)
        self.manifest = Files().manifest._replace(groups=(self.group,))
        for name, part in self.manifest.files.items():
            objects.put(name, files[part.name])
        self.table = next(name for name in self.manifest.files if name.endswith(".sst"))

    def open(self):
        directory = SparseDirectory(self.path / "sparse", bucket_at(self.url), self.manifest)
        asyncio.run(directory.prepare(lambda _: None))
        return closing(directory._engine(self.group, self.path / "opened"))

    def between(self, start, end):
        return [row for row in self.rows.items() if start <= row[0] < end]


@pytest.fixture
def saved(s3_server, url, tmp_path):
    return Saved(s3_server.objects(url), url, tmp_path)


def test_gets_and_scans_download_a_small_part(saved, proxy):
    received = []
    proxy.rule = lambda request: (reply := request.forward(), received.append(len(reply.body)))[0]
    with saved.open() as engine:
        assert [engine.get(key(n)) for n in range(8_000, 8_020)] == [
            saved.rows.get(key(n)) for n in range(8_000, 8_020)
        ]
        assert list(engine.scan(key(2_480), key(2_520))) == saved.between(key(2_480), key(2_520))
        assert next(engine.scan_back(b"", key(6_000))) == saved.between(b"", key(6_000))[-1]
    assert sum(received) < saved.manifest.size_bytes / 10


def test_interleaved_reads_never_take_a_hole_for_a_missing_row(saved, proxy):
    rng = random.Random(1)
    with saved.open() as engine:
        scans = [(engine.scan(key(n), b"z"), saved.between(key(n), b"z"), []) for n in (0, 150, 5_000)]
        scans += [(engine.scan_back(key(8_500), b"z"), saved.between(key(8_500), b"z")[::-1], [])]
        for _ in range(20):
            for rows, _, found in scans:
                found += islice(rows, 50)
            name = key(rng.randrange(9_000))
            assert engine.get(name) == saved.rows.get(name)
        for rows, expected, found in scans:
            assert [*found, *rows] == expected
    assert not [path for method, path, _ in proxy.requests if method == "HEAD" and path.endswith(".sst")], "none whole"


def test_a_long_scan_needs_few_requests(saved, proxy):
    with saved.open() as engine:
        assert dict(engine.scan(b"", b"z")) == saved.rows
    assert len(proxy.requests) < 70


def test_a_read_that_cannot_download_fails_at_a_hole(saved):
    with saved.open() as engine, pytest.raises(EngineFailed, match="checksum mismatch"):
        list(engine.pin().scan(b"", b"z"))


@pytest.mark.parametrize("offset", [1_500_000, -1, -40, -100, -500, -2_000])
def test_a_damaged_block_is_blamed_on_its_object(saved, offset):
    content = bytearray(saved.objects.get(saved.table).bytes())
    content[offset] ^= 1
    saved.objects.put(saved.table, bytes(content))
    with pytest.raises(FileDamaged, match=f"{saved.table} has been changed"), saved.open() as engine:
        list(engine.scan(b"", b"z"))


def test_an_intact_table_of_another_engine_is_refused(saved, tmp_path):
    (tmp_path / "other").mkdir()
    _, files = asyncio.run(write_engine(tmp_path / "other"))
    saved.objects.put(saved.table, files[saved.manifest.files[saved.table].name])
    with pytest.raises(FileDamaged, match=saved.table), saved.open():
        pass


def test_an_object_that_vanishes_is_reported(saved):
    with saved.open() as engine, pytest.raises(FileDamaged, match=f"{saved.table} is missing"):
        saved.objects.delete(saved.table)
        list(engine.scan(b"", b"z"))


@pytest.mark.parametrize("is_open", [False, True])
def test_bytes_that_change_on_the_way_are_read_again(saved, proxy, is_open):
    def garble(request):
        reply = request.forward()
        if request.method == "GET" and request.path.endswith(".sst"):
            proxy.rule, reply.body = forward, reply.body[:-600] + bytes(400) + reply.body[-200:]
        return reply

    forward = proxy.rule
    proxy.rule = forward if is_open else garble
    with saved.open() as engine:
        proxy.rule = garble if is_open else forward
        assert dict(engine.scan(b"", b"z")) == saved.rows
