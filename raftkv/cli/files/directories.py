"""A directory as key-value pairs: the relative paths are the keys, and the contents of the files are the values.

Neither class reads or writes a file outside its directory.
"""

from __future__ import annotations

import asyncio
import errno
import math
import os
import stat
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from raftkv.cli.files.nested import NESTING_MAX
from raftkv.cli.files.records import Record, Unreadable, Unwritable, check_keys, too_large
from raftkv.cli.interpreter.lines import CHUNK_BYTES
from raftkv.cli.output.forms import printable
from raftkv.cli.output.results import count
from raftkv.protocol.limits import VALUE_BYTES_MAX

LINKED_ENTRIES_MAX = 20_000
"""Links to directories can multiply a small tree without forming a loop."""
FILES_PER_STEP = 256
GIT = b".git"
UNFINISHED = ".raftkv-export-"


class _Entry(NamedTuple):
    """A file or directory. `path` has no symbolic links, and `parents` are the paths of the directories above it."""

    key: bytes
    path: bytes
    parents: tuple[bytes, ...] = ()
    is_linked: bool = False


class _File(NamedTuple):
    key: bytes
    path: bytes
    inode: int

    def read(self, end: int) -> Record:
        with _naming(self.key), open(_open(self.path), "rb") as file:
            status = os.fstat(file.fileno())
            if status.st_ino != self.inode:  # a new link may lead elsewhere
                raise Unreadable("the file was replaced after the directory was listed")
            _check_file(status)
            if status.st_size > VALUE_BYTES_MAX:
                return Record(self.key, None, 0, 0, 0, end, refusal=too_large("the file", status.st_size))
            value = file.read(VALUE_BYTES_MAX + 1)  # it may have grown, or be in /proc
            return Record(self.key, value, 0, 0, len(self.key) + len(value), end + len(value))


class Directory:
    """Reads the files below a directory in key order, with the interface of `PairFile`.

    `hidden` is `include` or `skip`. Without it, a hidden entry is refused, because it may hold secrets.
    `keys_max` is the limit of a transaction, if one is to write all files.
    """

    has_distinct_keys = is_resumable = False
    has_known_end = True
    line = 0
    database = None

    def __init__(self, path: bytes, hidden: str | None = None, keys_max: float = math.inf) -> None:
        self.how = ""
        self.size_bytes = 0
        self.known: list[Record] = []
        self._root = os.path.realpath(path)
        self._files: deque[_File] = deque()
        self._read_bytes = 0
        self._skipped: set[str] = set()
        self._hidden = hidden
        self._keys_max = keys_max
        self._hidden_paths: list[bytes] = []  # of the skipped entries, each with a final slash

    def position_of(self, record: Record) -> int:
        return record.end

    async def open(self) -> None:
        """List the files, and check that each can be read. Raises Unreadable, TooLarge."""
        files: list[_File] = []
        pending = [_Entry(b"", self._root)]
        visited = linked = 0
        while pending:
            entry = pending.pop()
            visited, linked = visited + 1, linked + entry.is_linked
            if visited % FILES_PER_STEP == 0:
                await asyncio.sleep(0)  # a large tree must not delay Ctrl-C
            with _naming(entry.key):
                if linked > LINKED_ENTRIES_MAX:
                    raise Unreadable(f"links to directories lead to more than {LINKED_ENTRIES_MAX:,} entries")
                status = os.lstat(entry.path)
                is_link = stat.S_ISLNK(status.st_mode)
                if is_link:
                    entry = entry._replace(path=self._target(entry))
                    status = os.lstat(entry.path)
                if stat.S_ISDIR(status.st_mode):
                    pending += self._children(entry, entry.is_linked or is_link)
                    continue
                _check_file(status)
                os.close(_open(entry.path))
            files.append(_File(entry.key, entry.path, status.st_ino))
            if status.st_size > VALUE_BYTES_MAX:
                self.known.append(files[-1].read(0))
            else:
                self.size_bytes += status.st_size
            check_keys(len(files) - len(self.known), self._keys_max)
        self._check_links(files)
        self._files.extend(sorted(files))
        skipped = f"; skipped {' and '.join(sorted(self._skipped))}" if self._skipped else ""
        self.how = f"a directory of {count(len(files), 'file')}, with their paths as keys{skipped}"

    def close(self) -> None:
        self._files.clear()

    async def more(self) -> Iterator[Record] | None:
        """Return the records of the next files; None at the end. Raises Unreadable."""
        await asyncio.sleep(0)
        records: list[Record] = []
        end = self._read_bytes + CHUNK_BYTES
        while self._files and len(records) < FILES_PER_STEP and self._read_bytes < end:
            records.append(self._files.popleft().read(self._read_bytes))
            self._read_bytes = records[-1].end
        return iter(records) if records else None

    def _check_links(self, files: list[_File]) -> None:
        hidden, root = tuple(self._hidden_paths), self._root.rstrip(b"/") + b"/"
        for file in files:
            if file.path != root + file.key and (file.path + b"/").startswith(hidden):
                problem = f"a symbolic link leads to the hidden {printable(file.path.removeprefix(root))}"
                raise Unreadable(f"{printable(file.key)}: {problem}: replace it with a copy")

    def _target(self, link: _Entry) -> bytes:
        try:
            os.stat(link.path)  # noqa: PTH116  # the kernel detects loops and overlong chains
        except OSError as error:
            raise Unreadable(f"the symbolic link is dangling or loops ({error.strerror})") from None
        target = os.path.realpath(link.path)
        inside = self._root.rstrip(b"/") + b"/"
        if target in link.parents:
            raise Unreadable("the symbolic link loops: it leads to a directory that contains it")
        if not target.startswith(inside) or GIT in target[len(inside) :].split(b"/"):
            raise Unreadable(
                f"the symbolic link leads out of the imported files, to {printable(target)}: replace it with a copy"
            )
        return target

    def _children(self, directory: _Entry, is_linked: bool) -> Iterator[_Entry]:
        if len(directory.parents) >= NESTING_MAX:
            raise Unreadable(f"the directory is nested more than {NESTING_MAX} levels deep")
        with os.scandir(directory.path) as found:
            children = sorted(found, key=lambda child: child.name, reverse=True)
        # A ConfigMap or Secret volume has a link for each key, into ..data, which links to ..TIMESTAMP.
        is_volume = any(child.name == b"..data" and child.is_symlink() for child in children)
        path, parents = directory.key + b"/" if directory.key else b"", (*directory.parents, directory.path)
        for child in children:
            entry = _Entry(path + child.name, child.path, parents, is_linked)
            if child.name.startswith(UNFINISHED.encode()):
                raise Unreadable(f"{printable(child.name)} is left from an export that didn't finish: export again")
            if child.name == GIT:
                self._skipped.add(".git")
            elif is_volume and child.name.startswith(b".."):
                self._skipped.add("Kubernetes' own ..* entries")
            elif not child.name.startswith(b".") or self._hidden == "include":
                yield entry
            elif self._hidden == "skip":
                self._skipped.add("hidden entries")
                self._hidden_paths.append(child.path + b"/")
            elif is_volume and child.is_symlink() and os.readlink(child.path) == b"..data/" + child.name:  # noqa: PTH115
                yield entry
            else:
                raise Unreadable(
                    f"{printable(child.name)} is hidden, and may hold secrets: pass --hidden skip or --hidden include"
                )


def _open(path: bytes) -> int:
    return os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)


def _check_file(status: os.stat_result) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise Unreadable("a named pipe, socket or device can't be imported: move it out of the directory")


@contextmanager
def _naming(key: bytes) -> Iterator[None]:
    """Put a relative path before the text of an error."""
    try:
        yield
    except (OSError, Unreadable) as error:
        problem = f"can't read it: {error.strerror}" if isinstance(error, OSError) else error
        raise Unreadable(f"{printable(key) or '.'}: {problem}") from None


class DirectoryWriter:
    """Writes pairs, in key order, as the files of a new or empty directory. Call `close` in any case.

    The files stay in a private subdirectory until `finish`, so a failed export leaves no partial tree. Every file and
    directory is created exclusively, which detects names that the file system treats as equal. Values may be
    secrets, so only the owner gets access. Raises OSError.
    """

    def __init__(self, path: Path) -> None:
        import tempfile

        self.files = 0
        self._path = path
        self._is_new = not path.exists()
        path.mkdir(0o700, parents=True, exist_ok=True)
        if found := next((child.name for child in path.iterdir() if child.name != ".git"), ""):
            name = printable(os.fsencode(found))
            raise FileExistsError(
                0, f"it is not empty ({name}), and Export never overwrites files: use a new directory"
            )
        self._staging = tempfile.TemporaryDirectory(prefix=UNFINISHED, dir=path)
        self._parents: list[str] = []  # the path that was created last; in key order, no directory is entered twice

    def add(self, name: bytes, value: bytes, expires_ms: int | None = None) -> bytes:
        """Write one file, and return its content. Raises Unwritable."""
        *parents, last = parts = os.fsdecode(name).split("/")
        if b"\0" in name or any(part.lower() in ("", ".", "..", ".git") for part in parts):
            raise Unwritable("its path after PREFIX contains NUL, or a part that is empty, `.`, `..` or `.git`")
        if any(part.startswith(UNFINISHED) for part in parts):
            raise Unwritable(f"names that begin with {UNFINISHED} mark an unfinished export")
        if len(parts) > NESTING_MAX:
            raise Unwritable(f"its path is nested more than {NESTING_MAX} levels deep")
        try:
            for depth in range(1, len(parts)):
                if parents[:depth] != self._parents[:depth]:
                    Path(self._staging.name, *parents[:depth]).mkdir(0o700)
                    self._parents = parents[:depth]
            with open(Path(self._staging.name, *parents, last), "xb", opener=partial(os.open, mode=0o600)) as file:
                file.write(value)
        except FileExistsError:
            raise Unwritable(
                "an earlier key is a file on its path, or has a name that the file system treats as equal"
            ) from None
        except OSError as error:
            if error.errno not in (errno.ENAMETOOLONG, errno.EILSEQ, errno.EINVAL):  # a full disk isn't the key's fault
                raise
            raise Unwritable(error.strerror) from None
        self.files += 1
        return value

    def finish(self) -> None:
        """Move the files into the directory."""
        moves = {child: self._path / child.name for child in Path(self._staging.name).iterdir()}
        if any(map(os.path.lexists, moves.values())):
            raise FileExistsError(0, "another program has created files in it")
        for child, target in moves.items():
            child.rename(target)
        self._is_new = False

    def close(self) -> None:
        """Remove what an unfinished export has created."""
        self._staging.cleanup()
        if self._is_new:
            with suppress(OSError):
                self._path.rmdir()
