"""The commands that migrate a shard. The modules of `shardkv/migration/` execute them, and describe the protocol.

`config_num` is the configuration that assigned the shard to the destination group, and `attempt` counts that group's
attempts to copy it. `list_id` identifies the source's change list: it is the log index of the entry that started it.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from raftkv.machines.commands.base import Command
from raftkv.protocol.fields import Gid, Number, ShardNumber
from raftkv.protocol.limits import ARRAY_LEN_MAX
from raftkv.protocol.replies.migration import ATTEMPT_MAX

Attempt = Annotated[int, Meta(ge=1, le=ATTEMPT_MAX)]
Row = tuple[Annotated[bytes, Meta(min_length=1)], bytes | None]
"""The part of a row's engine key after the shard's prefix, and the row; None if it was deleted."""
Rows = Annotated[list[Row], Meta(max_length=ARRAY_LEN_MAX)]


class MigrationCommand(Command):
    shard: ShardNumber


# ---- at the destination


class ImportStart(MigrationCommand, tag=34):
    """Start to copy a shard from group `source_gid`."""

    config_num: Number
    attempt: Attempt
    source_gid: Gid
    list_id: Number


class ImportStep(MigrationCommand):
    """A command that has no effect unless exactly this attempt is in progress."""

    config_num: Number
    attempt: Attempt
    list_id: Number


class ImportChunk(ImportStep, tag=35):
    """Store a page of rows that the source read at its log index `source_index`.

    `chunk` is the number of chunks that the import has applied before; a `RequestHandoff` counts as one. The next page
    begins after the suffix `cursor`, which is None at the end of a pass.
    """

    chunk: Number
    rows: Rows
    cursor: bytes | None
    source_index: Number


class RequestHandoff(ImportStep, tag=36):
    """Record that this group is about to ask the source to freeze the shard."""

    label = "import_ask"


class ImportInstall(ImportStep, tag=37):
    """Store the last rows, and serve the shard. The other fields are the frozen shard's counters.

    `cluster_time_ms` is that of the source. `clock_ms` is the time at which the shard's clock has stopped, or 0 if
    no key in the shard expires.
    """

    chunk: Number
    rows: Rows
    revision: Number
    last_delete_revision: Number
    min_timestamp_ms: Number
    cluster_time_ms: Number
    clock_ms: Number = 0

    encode = Command._encode_array

    def to_array(self) -> list[object]:
        """Omit a `clock_ms` of 0, because the earliest replicas don't know the field."""
        array = super().to_array()
        return array if self.clock_ms else array[:-1]


class ImportDrop(ImportStep, tag=38):
    """Cancel the attempt, and delete the copied rows."""


class ImportReleased(MigrationCommand, tag=39):
    """Record that the source has deleted its copy."""

    config_num: Number


# ---- at the source


class ExportCommand(MigrationCommand):
    to_gid: Gid
    config_num: Number


class ExportList(ExportCommand, tag=40):
    """Start or renew the list of the shard's changed keys."""

    attempt: Attempt


class FreezeShard(ExportCommand, tag=41):
    """Stop serving the shard. The destination has all its changes up to this group's log index `base_index`."""

    label = "export_ask"

    attempt: Attempt
    list_id: Number
    base_index: Number


class ExportRelease(ExportCommand, tag=42):
    """Delete the frozen shard, because the destination has installed it."""
