"""Backup manifests, and the header of a backup stream. An input is also tried with its checksum corrected."""

import json
import tarfile
from contextlib import suppress
from io import BytesIO
from pathlib import PurePath
from types import SimpleNamespace
from unittest.mock import patch

from raftkv.backup import stream
from raftkv.backup.catalog import _is_unrelated
from raftkv.backup.errors import BackupError
from raftkv.backup.manifest import GroupFiles, Manifest, Salvaged, checksum_of, decode_manifest
from raftkv.storage.checkpoint import Part
from tests.fuzz.mutations import JSON

INSTRUMENTED = ("backup.manifest", "backup.stream", "backup.catalog")
CODEC = JSON


def seeds():
    parts = Part("CURRENT", 16, 2), Part("000009.sst", 1000, 2**32 - 1)
    groups = GroupFiles("shardkv", 1, 0, "5" * 32, parts), GroupFiles("coordinator", 1, 2, "6" * 32, parts[:1])
    ordinary = Manifest("c" * 32, 1, 7, 1_000, 1_800_000_000_000, (1, 0), groups, 3)
    for manifest in (ordinary, ordinary._replace(write_barrier=0, number=0, salvage=Salvaged((0,), (1,), ()))):
        encoded = manifest.encode()
        member = tarfile.TarInfo(stream.ANNOUNCEMENT)
        member.size = len(encoded)
        yield from (encoded, encoded.decode().encode("utf-16"))
        yield member.tobuf(tarfile.USTAR_FORMAT) + encoded + stream._padding(len(encoded))


def with_checksum(data):
    if data.startswith(stream.ANNOUNCEMENT.encode()) and len(data) >= tarfile.BLOCKSIZE:
        return data[:148] + b"%06o\0 " % tarfile.calc_chksums(data)[0] + data[156:]
    with suppress(ValueError, TypeError, KeyError, RecursionError):
        document = json.loads(data)
        return json.dumps({**document, "sha256": checksum_of(document["backup"])}).encode()
    return data


def announced(data):
    """Read the start of a stream from memory, without the thread that reads pipes."""

    async def read(_, file, length):
        return file.read(length)

    with patch.object(stream, "_worker", SimpleNamespace(run=read)):
        try:
            stream.StreamReader(BytesIO(data), "stream").announced().send(None)
        except StopIteration as end:
            return end.value


def check(manifest):
    """Assert what a restore relies on."""
    assert decode_manifest(manifest.encode(), "copy") == manifest
    assert manifest.id and manifest.made and manifest.file_name and manifest.size_bytes >= 0
    assert all(len(PurePath(path).parts) == 3 for path in manifest.files)
    assert all(group.role.isalpha() for group in manifest.groups)
    assert len({(group.role, group.gid) for group in manifest.groups}) == len(manifest.groups)
    assert set(manifest.places) <= {0, *(group.gid for group in manifest.groups if group.role == "shardkv")}
    return manifest


def run(data):
    for content in dict.fromkeys((data, with_checksum(data))):
        _is_unrelated(content)
        for decode in (lambda content: decode_manifest(content, "file"), announced):
            try:
                manifest = decode(content)
            except BackupError:
                continue
            return check(manifest)
    return None
