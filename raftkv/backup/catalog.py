"""The backups in a directory or bucket: which files are manifests, their order, and what retention may delete.

This module does no I/O. A file that might be a manifest and can't be read must be reported, never skipped: the files
it names would look unused.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Mapping

from raftkv.backup.errors import BackupError
from raftkv.backup.manifest import FILES, Manifest, decode_manifest, numbered_name

_GENERATED_NAME = re.compile(r"backup-([0-9]{6,})\.json|(?:stream|salvage)-[0-9-]+T[0-9]+Z\.json")
_DATA_FILE = re.compile(rf"{FILES}/[0-9a-f]{{32}}/[0-9]+-[0-9a-f]{{8}}-[^/]+")
_MANIFEST_KEYS = {"format", "release", "sha256", "backup"}


class Catalog:
    """The manifests at `place`, given the `contents` of the files that `may_be_manifest`, by name.

    `manifests` has the readable ones, oldest first. `problems` says for each of the others why it can't be read; the
    argument has those that couldn't be opened. Retention spares the names in `pinned`.
    """

    def __init__(
        self,
        place: str,
        contents: Mapping[str, bytes],
        problems: Mapping[str, str] | None = None,
        pinned: Collection[str] = (),
    ) -> None:
        self.place = place
        self.problems = dict(problems or {})
        self._pinned = pinned
        self._kind = "prefix" if place.startswith("s3://") else "directory"
        found = {}
        for name, content in sorted(contents.items()):
            try:
                if _GENERATED_NAME.fullmatch(name) or not _is_unrelated(content):
                    found[name] = decode_manifest(content, f"{place}/{name}")
            except BackupError as error:
                self.problems[name] = str(error)
        self.problems = dict(sorted(self.problems.items()))

        def age(manifest: Manifest) -> tuple[int, int, int]:
            # Only backup numbers always increase. An extracted stream has none, so its time decides its position.
            earlier = (other.number for other in found.values() if other.made_ms <= manifest.made_ms)
            return manifest.number or max(earlier, default=0), manifest.made_ms, manifest.write_barrier

        self.manifests = dict(sorted(found.items(), key=lambda item: age(item[1])))

    @property
    def cluster_ids(self) -> set[str]:
        return {manifest.cluster_id for manifest in self.manifests.values()}

    @property
    def last_number(self) -> int:
        """The highest backup number in use, including those of unreadable manifests."""
        return max([0, *map(_number_in, self.problems), *(manifest.number for manifest in self.manifests.values())])

    @property
    def numbered(self) -> dict[str, Manifest]:
        """The manifests that retention manages: those that weren't renamed, salvaged or extracted from a stream."""
        return {name: each for name, each in self.manifests.items() if each.number and each.file_name == name}

    def latest(self, at_ms: int | None = None) -> Manifest:
        """Return the latest backup, or the latest that was made by `at_ms`. Raise BackupError if that isn't certain."""
        for problem in self.problems.values():
            raise BackupError(f"{problem}; specify the manifest of another backup instead of the {self._kind}")
        if not self.manifests:
            raise BackupError(f"{self.place} has no manifest: no backup into this {self._kind} has been completed")
        if len(self.cluster_ids) > 1:
            raise BackupError(
                f"{self.place} has backups of several clusters: specify a manifest instead of the {self._kind}"
            )
        earlier = dict(self.manifests)
        while earlier:
            name, manifest = earlier.popitem()
            if at_ms is None or manifest.made_ms <= at_ms:
                for other in (other for other in earlier if at_ms is not None and earlier[other].made_ms > at_ms):
                    raise BackupError(
                        f"a clock was wrong: {self.place}/{name} is dated {manifest.made}, but follows {other} of "
                        f"{earlier[other].made}; specify a manifest instead of --at"
                    )
                return manifest
        first = min(self.manifests.values(), key=lambda manifest: manifest.made_ms)
        raise BackupError(f"{self.place} has no backup as old as that: the oldest is of {first.made}")

    def check_cluster(self, cluster_id: str) -> None:
        """Refuse another cluster's place: backups of a new, empty cluster must not push out those of a lost one."""
        for other in self.cluster_ids - {cluster_id}:
            raise BackupError(f"{self.place} has the backups of another cluster, {other}: choose another {self._kind}")

    def expired(self, keep: int) -> list[str]:
        """Return the manifests before the last `keep`, except those that were renamed or are pinned."""
        return [name for name in list(self.numbered)[:-keep] if name not in self._pinned]

    def garbage(self, keep: int | None, paths: Iterable[str]) -> tuple[list[str], list[str]]:
        """Return the expired manifests, and the data files among `paths` that no other manifest needs.

        Raise BackupError if that isn't certain.
        """
        for problem in self.problems.values():
            raise BackupError(f"{problem}; repair that file, or move it out of the {self._kind}")
        if len(self.cluster_ids) > 1:
            raise BackupError(f"{self.place} has backups of several clusters: give each cluster its own {self._kind}")
        old = self.expired(keep) if keep else []
        needed = {path for name in self.manifests.keys() - old for path in self.manifests[name].files}
        return old, sorted(set(data_files(paths)) - needed)


def may_be_manifest(name: str) -> bool:
    return name[1:].endswith(".json") and not name.startswith("._")  # macOS keeps attributes under such a name


def neighbours_of(name: str) -> list[str]:
    """Return the names of the backups before and after a numbered one, and nothing for any other name."""
    number = _number_in(name)
    return [numbered_name(other) for other in (number - 1, number + 1) if number and other]


def data_files(paths: Iterable[str]) -> list[str]:
    """Return the paths that a backup may have written."""
    return list(filter(_DATA_FILE.fullmatch, paths))


def stores_of(modified: Mapping[str, float]) -> list[str]:
    """Return the IDs of the stores that have sent data files, first the one that did so last."""
    paths = sorted(modified, key=modified.__getitem__, reverse=True)
    return list(dict.fromkeys(path.split("/")[1] for path in paths))


def _number_in(name: str) -> int:
    found = _GENERATED_NAME.fullmatch(name)
    return int(found[1] or 0) if found else 0


def _is_unrelated(content: bytes) -> bool:
    """Whether a file is empty or begins with another JSON object or array. Anything else may be a damaged manifest."""
    try:
        value, _ = json.JSONDecoder().raw_decode(content.decode(json.detect_encoding(content)).lstrip())
    except (ValueError, RecursionError):
        return not content
    return isinstance(value, list) or (isinstance(value, dict) and len(_MANIFEST_KEYS & value.keys()) < 2)
