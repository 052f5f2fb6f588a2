"""Backups of made-up files, in the steps of the command."""

import itertools
import zlib

from raftkv.backup.bucket import Bucket
from raftkv.backup.manifest import GroupFiles, Manifest
from raftkv.backup.s3 import Objects
from raftkv.storage.checkpoint import Part

WRITE_BARRIERS = itertools.count(1)


class Files:
    """Stands for a `Fetcher`. Each argument has the names of one group's files."""

    def __init__(self, *groups, repeats=700):
        self.sent, self.repeats = [], repeats
        groups = [
            GroupFiles("shardkv", gid, 0, f"{gid:02x}" * 16, tuple(map(self._part, names)))
            for gid, names in enumerate(groups, 1)
        ]
        self.manifest = Manifest("c" * 32, 4, next(WRITE_BARRIERS), 1_000, 1_800_000_000_000, (1,), tuple(groups))
        self._parts = self.manifest.files

    def _part(self, name):
        return Part(name, self.repeats * len(name), zlib.crc32(name.encode() * self.repeats))

    async def chunks(self, path):
        name = self._parts[path].name
        self.sent.append(name)
        yield name.encode() * self.repeats


def bucket_at(url, note=lambda _: None):
    bucket, _, prefix = url.removeprefix("s3://").partition("/")
    return Bucket(Objects(bucket, prefix, note))


async def back_up(bucket, files, keep=None):
    """Return the URL of the manifest."""
    async with bucket.writing():
        manifest_url = await bucket.complete(await bucket.fetch(files, lambda _: None))
        await bucket.prune(keep)
    return manifest_url


async def listed(url):
    catalog = await bucket_at(url).read_catalog()
    assert not catalog.problems
    return catalog.manifests


async def assert_whole(server, url):
    """Every listed backup has its files. Return the manifests."""
    manifests, objects, names = await listed(url), server.objects(url), server.names(url)
    for name, manifest in manifests.items():
        for path, part in manifest.files.items():
            assert path in names, f"{name} lacks {path}"
            assert zlib.crc32(objects.get(path).bytes()) == part.crc, f"{name} has a damaged {path}"
    return manifests


def file_names(server, url):
    return "".join(sorted(name.rpartition("-")[2] for name in server.names(url) if name.startswith("files/")))
