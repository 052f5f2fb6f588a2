"""Lists the backups in a directory: which files are manifests, their order, and which ones retention may delete.

A file that might be a manifest and can't be read is reported, never skipped: the files it names would look unused.
So this module avoids `Path.glob`, `exists`, `is_dir` and `is_symlink`, which hide I/O errors.
"""

from __future__ import annotations

import json
import re
import stat
from os.path import realpath
from pathlib import Path

from raftkv.backup.errors import BackupError
from raftkv.backup.manifest import MANIFEST_BYTES_MAX, Manifest, decode_manifest

_GENERATED_NAME = re.compile(r"backup-([0-9]{6,})\.json|(?:stream|salvage)-[0-9-]+T[0-9]+Z\.json")
_MANIFEST_KEYS = {"format", "release", "sha256", "backup"}


class Catalog:
    """The manifests among `names`, which is a listing of `directory`.

    `manifests` has the readable ones, oldest first. `problems` says for each of the others why it can't be read.
    """

    def __init__(self, directory: Path, names: list[str]) -> None:
        self.problems: dict[Path, str] = {}
        self._link_targets: set[str] = set()
        found = {}
        for name in sorted(names):
            path = directory / name
            try:
                manifest = self._read(path, names)
            except OSError as error:
                self.problems[path] = f"{path} can't be read: {error.strerror}"
            except BackupError as error:
                self.problems[path] = str(error)
            else:
                if manifest is not None:
                    found[path] = manifest

        def age(manifest: Manifest) -> tuple[int, int, int]:
            # Only backup numbers always increase. An extracted stream has none, so its time decides its position.
            earlier = (other.number for other in found.values() if other.made_ms <= manifest.made_ms)
            return manifest.number or max(earlier, default=0), manifest.made_ms, manifest.halt

        self.manifests = dict(sorted(found.items(), key=lambda item: age(item[1])))

    @property
    def cluster_ids(self) -> set[str]:
        return {manifest.cluster_id for manifest in self.manifests.values()}

    @property
    def last_number(self) -> int:
        """The highest backup number in use, including those of unreadable manifests."""
        names = (_GENERATED_NAME.fullmatch(path.name) for path in self.problems)
        unreadable = [int(name[1]) for name in names if name and name[1]]
        return max([0, *unreadable, *(manifest.number for manifest in self.manifests.values())])

    def expired(self, keep: int) -> list[Path]:
        """Return the manifests before the last `keep`, except those that were renamed or that a symlink points to."""
        numbered = [path for path, each in self.manifests.items() if each.number and each.file_name == path.name]
        return [path for path in numbered[:-keep] if path.name not in self._link_targets]

    def _read(self, path: Path, names: list[str]) -> Manifest | None:
        """Return the manifest at `path`, or None if that is certainly something else."""
        if path.name.startswith("._"):  # macOS keeps the attributes of a file under such a name
            return None
        if stat.S_ISLNK(path.lstat().st_mode):
            target = path.readlink()
            self._link_targets |= {target.name, Path(realpath(path)).name}
            if target.name not in names and realpath(path.parent / target.parent) == realpath(path.parent):
                return None  # its target was deleted from this directory; one elsewhere may just be unmounted
        if path.suffix != ".json" or not stat.S_ISREG(path.stat().st_mode):
            return None
        with path.open("rb") as file:
            content = file.read(MANIFEST_BYTES_MAX)
        if not _GENERATED_NAME.fullmatch(path.name) and _is_unrelated(content):
            return None
        return decode_manifest(content, str(path))


def _is_unrelated(content: bytes) -> bool:
    """Whether a file is empty or begins with another JSON object or array. Anything else may be a damaged manifest."""
    try:
        value, _ = json.JSONDecoder().raw_decode(content.decode(json.detect_encoding(content)).lstrip())
    except (ValueError, RecursionError):
        return not content
    return isinstance(value, list) or (isinstance(value, dict) and len(_MANIFEST_KEYS & value.keys()) < 2)
