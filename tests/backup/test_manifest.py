"""Salvaged manifests beside ordinary ones: formats, ids and retention."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from raftkv import __version__
from raftkv.backup.directory import Directory
from raftkv.backup.errors import BackupError
from raftkv.backup.manifest import GroupFiles, Manifest, Salvaged, decode_manifest
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.storage.checkpoint import Part
from tests.backup.fake_files import Files, add, names

GROUP = GroupFiles("shardkv", 1, 0, "5" * 32, (Part("a", 1, 2),))
ORDINARY = Manifest("c" * 32, 1, 7, 1_000, 1_800_000_000_000, (1, 0), (GROUP,), 3)
SALVAGED = ORDINARY._replace(write_barrier=0, number=0, salvage=Salvaged((0,), (1,), ()))
FORMAT_1 = (
    f'{{"format": 1, "release": "{__version__}", '
    '"sha256": "601383e3a41ace2325e8bb4468515beb68e3feef1ac65105edf6b3fb81dd54f2", "backup": '
    '{"cluster_id": "cccccccccccccccccccccccccccccccc", "level": 1, "halt": 7, "map_time_ms": 1000, '
    '"made_ms": 1800000000000, "places": [1, 0], "groups": [{"role": "shardkv", "gid": 1, "replica": 0, '
    '"store": "55555555555555555555555555555555", "parts": [["a", 1, 2]]}], "number": 3}}\n'
).encode()


def test_an_ordinary_manifest_is_what_earlier_releases_write() -> None:
    assert (ORDINARY.encode(), decode_manifest(FORMAT_1, "file")) == (FORMAT_1, ORDINARY)
    assert ORDINARY.id.hex() == "6e0009e4170299f02283b75f54d58875"


def test_the_optional_fields_keep_their_stored_keys() -> None:
    manifest = ORDINARY._replace(salvage=Salvaged((0,), (1,), (2,)), clock_ms=5, lags_ms=(6,), required_tls=True)
    assert json.loads(manifest.encode())["backup"] == json.loads(FORMAT_1)["backup"] | {
        "salvage": {"stale": [0], "missing": [1], "omitted": [2]},
        "clock_ms": 5,
        "lags_ms": [6],
        "required_tls": True,
    }


def test_a_manifest_keeps_its_place_in_a_chain() -> None:
    manifest = ORDINARY._replace(chain=b"\x01" * 16, positions=(5, 6))
    stored = json.loads(FORMAT_1)["backup"] | {"chain": "01" * 16, "positions": [5, 6]}
    assert (json.loads(manifest.encode())["backup"], decode_manifest(manifest.encode(), "file")) == (stored, manifest)


def test_a_salvaged_manifest_has_format_2() -> None:
    for manifest in (SALVAGED, SALVAGED._replace(salvage=Salvaged((), (), ()))):
        decoded = decode_manifest(manifest.encode(), "file")
        assert (json.loads(manifest.encode())["format"], decoded, decoded.id) == (2, manifest, manifest.id)


def test_a_backup_of_a_later_cluster_version_is_refused() -> None:
    with pytest.raises(BackupError, match="use that release or a later one"):
        decode_manifest(ORDINARY._replace(cluster_version=PRESENT.highest + 1).encode(), "file")


def test_salvages_with_other_contents_have_other_ids() -> None:
    """A restore resumes by the id, so it would mix two backups that share one."""
    changed = SALVAGED._replace(groups=(GROUP._replace(parts=(Part("a", 1, 3),)),))
    manifests = [ORDINARY, SALVAGED, SALVAGED._replace(salvage=None), SALVAGED._replace(places=(0, 1)), changed]
    assert len({manifest.id for manifest in manifests}) == len(manifests)


def test_retention_neither_deletes_nor_counts_a_salvage(tmp_path: Path) -> None:
    directory, salvage = Directory(tmp_path), Files("s")
    salvage.manifest = salvage.manifest._replace(write_barrier=0, salvage=Salvaged((), (), ()))
    for files in (salvage, Files("a"), Files("b"), Files("c")):
        add(directory, files)
    assert (directory.prune(2), names(directory)) == (1, ["b", "c", "s"])
    assert sorted(each.number for each in directory.manifests().values()) == [0, 2, 3]
    assert (tmp_path / "salvage-2027-01-15T080000Z.json").exists()


@pytest.mark.parametrize(
    "fields",
    [
        {"groups": (GROUP, GROUP._replace(role="../elsewhere"))},
        {"groups": (GROUP, GROUP)},
        {"groups": (GROUP._replace(store=""),)},
        {"places": (1, 2)},
        {"places": ()},
        {"made_ms": 2**62},
        {"cluster_time_ms": 2**64},
        {"write_barrier": float("inf")},
        {"cluster_id": "\udc80"},
    ],
)
def test_bad_content_under_a_good_checksum_is_refused(fields) -> None:
    with pytest.raises(BackupError, match="file is not the manifest of a backup, or it is damaged"):
        decode_manifest(ORDINARY._replace(**fields).encode(), "file")
