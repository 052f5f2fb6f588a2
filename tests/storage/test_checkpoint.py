"""How `Receiver` uses the disk. test_store.py covers sending and installing snapshots."""

import zlib
from contextlib import closing
from pathlib import Path

from raftkv.storage import checkpoint
from raftkv.storage.boot import Applied
from raftkv.storage.checkpoint import Manifest, Part, Receiver
from raftkv.storage.disk import OsDisk
from tests.storage.helpers import MEMBERS, run


def test_a_large_file_is_synced_while_it_arrives(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint, "SYNC_BYTES", 1000)
    table = bytes(3300)
    head = Manifest(Applied(1, 1, 0), MEMBERS, (Part("1.sst", len(table), zlib.crc32(table)),)).encode()
    synced_sizes = []

    async def receive(disk):
        monkeypatch.setattr(disk, "file_sync", lambda file: synced_sizes.append(Path(file.path).stat().st_size))
        receiver = Receiver(disk, str(tmp_path / "incoming"), bytes(16), len(head) + len(table))
        await receiver.feed(head)
        for offset in range(0, len(table), 300):
            await receiver.feed(table[offset : offset + 300])
        assert receiver.complete

    with closing(OsDisk()) as disk:
        run(receive(disk))
    assert synced_sizes == [1200, 2100, 3000, 3300]
