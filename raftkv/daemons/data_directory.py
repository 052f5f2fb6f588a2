"""Opens a daemon's data directory, and ends the process when its storage fails."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from raftkv.daemons.environment import Environment
from raftkv.daemons.options import ELECTION_TIMEOUT_MS_FOR_LEASES, DaemonOptions
from raftkv.daemons.process.fatal import DataDamaged, ForGood, last_words
from raftkv.daemons.replica.readiness import DOUBTFUL
from raftkv.protocol.cluster_versions import Release
from raftkv.storage.errors import EngineFailed, StorageError
from raftkv.storage.identity import Identity
from raftkv.storage.store import Store

log = logging.getLogger("raftkv.daemons.daemon")


async def open_store(options: DaemonOptions, environment: Environment, release: Release) -> Store:
    """Return the store, ready for a replica to start on it. Raise StorageError if the data can't be used."""
    cluster_id = b"" if options.supervision is None else options.supervision.cluster_id
    store = Store.open(
        environment.disk,
        options.data_dir,
        environment.engine_factory,
        Identity(options.role, options.gid, options.replica, tuple(sorted(options.peers)), cluster_id),
        wal_segment_bytes=options.wal_segment_bytes,
        release=release,
        open_read_only=environment.open_read_only,
    )
    if options.breaks_leases and not store.is_fresh:
        # Before the restart it may have had a longer election timeout, and a leader's lease may still rest on that.
        await asyncio.sleep(ELECTION_TIMEOUT_MS_FOR_LEASES / 1000)
    store.wal.on_failure = lambda error: environment.fatal(_log_failure(options, error))
    if options.accept_log_tail:
        log.warning("%s: --accept-log-tail can lose acknowledged writes; remove it after this start", options.name)
        store.wal.is_doubtful = False
    elif store.wal.is_doubtful:
        log.warning("%s: %s", options.name, DOUBTFUL)
    store.wal.save_mark_now()
    if store.is_fresh:
        store.require_key(options.cluster_key is not None)
    elif store.identity.requires_key and options.cluster_key is None:
        environment.fatal(ForGood(f"{options.name}: the cluster requires authentication; start with --cluster-key"))
    return store


def _log_failure(options: DaemonOptions, error: OSError) -> str:
    return (
        f"{options.name}: the log in {options.data_dir} can't be written: {error.strerror or error}; "
        "no acknowledged write is lost; free disk space or replace the disk, then restart the daemon"
    )


def end_after_failure(name: str, store: Store, error: StorageError, fatal: Callable[[str], None]) -> None:
    """Record any damage, and end the process. If a supervisor restarts it anyway, it doesn't lead again."""
    is_repeated = store.integrity.damage is not None
    store.note_failure(error)
    if is_repeated and isinstance(error, EngineFailed) and error.is_bad_sector:
        fatal(DataDamaged(f"{name}: {error.reason}; the replica must be replaced"))
    fatal(last_words(name, error))
