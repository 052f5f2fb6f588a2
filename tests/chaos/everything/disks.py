"""Process faults that permanently damage a file of one replica. Each must end as docs/operating/integrity.md says.

A fault lasts until the replica has recovered or was replaced, so at most one replica is damaged at a time.

OnlyDamageIsReported: no replica logs damage, and `verify` reports none, except during such a fault of that replica.
"""

import asyncio
import math
import os
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from raftkv.storage.rocks.manifest import read_listing
from raftkv.storage.wal.format import SECTOR_BYTES
from tests.chaos.faults import LOOK_S
from tests.chaos.members import replace_in_place, replaceable_group
from tests.storage.wal_files import batch_positions
from tests.system.damage import damage

KINDS = ("bad_table", "bad_log", "bad_log_at_start", "bad_last_write", "garbled_new_write", "deleted_file")
SCRUB_INTERVAL_S = (30, 70)
"""Each daemon has its own, because simultaneous scrubs of all daemons overload a small machine."""
OUTCOME_TIMEOUT_S = 180.0
UNREPAIRED_S = (0.5, 8.0)
"""How long a replica keeps running after it has reported damage."""
REPORTED = "damage reported while running"
EXITED = "exits with 78"
RECOVERED = "doubtful logs restored"
GONE = "damaged files compacted away"
RESTORED_LINE = "the group has confirmed the end of the log"
BAN_LINE = re.compile(r" ERROR .*: replica \d+ must be replaced: its log ends at")
DAMAGE_LINE = re.compile(rb"^.*(?:the replica must be replaced|may have been acknowledged).*$", re.MULTILINE)


@dataclass
class Incident:
    """The replica `name` (GROUP/ID) was damaged between two offsets in its daemon's log, and repaired at `end_s`."""

    name: str
    log_path: Path
    log_start: int = 0
    log_end: float = math.inf
    end_s: float = math.inf


class Disks:
    def __init__(self, stage, scene):
        self.incidents = []
        self._stage = stage
        self._scene = scene
        for daemon in stage.cluster.daemons:
            daemon.arguments += ["--scrub-interval", str(stage.rng.randint(*SCRUB_INTERVAL_S))]

    def clients(self):
        return []

    async def bad_table(self):
        return await self._damage(_flip_in_table, {REPORTED, EXITED, GONE}, kills=False)

    async def bad_log(self):
        return await self._damage(_flip_in_log, {REPORTED, EXITED, GONE}, kills=False)

    async def bad_log_at_start(self):
        return await self._damage(_flip_in_log, {EXITED})

    async def bad_last_write(self):
        """The replica exits if its mark or the current leader knows that the write was durable."""
        return await self._damage(_flip_in_last_write, {RECOVERED, EXITED})

    async def garbled_new_write(self):
        return await self._damage(_flip_after_last_write, {RECOVERED})

    async def deleted_file(self):
        return await self._damage(_delete_file, {EXITED})

    async def _damage(self, harm, expected, *, kills=True):
        """`harm` damages a file of a data directory and returns its path, or None if there is no suitable file."""
        stage, scene = self._stage, self._scene
        choose, gid = scene.rng.choice([scene.leader, scene.follower]), replaceable_group(scene)
        victim = await choose(gid)
        group = scene.cluster.groups[gid]
        bans_before = _bans(group)
        incident = Incident(scene.cluster.replica_name_of(victim), victim.log_path, victim.log_path.stat().st_size)
        self.incidents.append(incident)
        victim.kill() if kills else victim.pause()
        path = await asyncio.to_thread(_harm_when_stopped, victim, harm, scene.rng)
        victim.start() if kills else victim.resume()
        if path is None:
            self.incidents.pop()
            await victim.ready()
            return ""
        victim.wanted = False
        text = f"{path.relative_to(victim.data_dir)} of {victim.name}"
        outcome = await self._outcome(victim, None if kills else path, lambda: _bans(group) > bans_before)
        assert outcome in expected, f"{text}: expected {expected}, got {outcome}: {victim.log_of_this_start()[-2000:]}"
        stage.probes.hit(outcome)
        if outcome == REPORTED:
            await scene.linger(UNREPAIRED_S)
        if outcome in (REPORTED, EXITED):
            if not victim.running:
                status, log = victim.popen.returncode, victim.log_of_this_start()[-2000:]
                assert status == os.EX_CONFIG and "must be replaced" in log, f"{text}: exits {status}: {log}"
            victim.kill()
            incident.log_end = victim.log_path.stat().st_size
            await replace_in_place(scene, victim)
            stage.probes.hit("damaged replicas replaced")
        else:
            victim.wanted = True
            incident.log_end = victim.log_path.stat().st_size
        incident.end_s = stage.now
        return "" if outcome == GONE else f"{text}: {outcome}"

    async def _outcome(self, victim, live_path, is_banned):
        """Return the reaction to damage, or None after a timeout. A running replica may delete `live_path` unread.

        A leader that bans a replica still sends it entries, which may restore its log before the refusal arrives.
        """
        deadline_s = self._stage.now + OUTCOME_TIMEOUT_S
        while self._stage.now < deadline_s:
            is_gone = live_path is not None and not live_path.exists()
            status = await victim.status_now()
            if not victim.running:
                return EXITED
            if status is not None and status.get("damaged"):
                if status["state"] != "leader":
                    return REPORTED
            elif status is not None and is_gone:
                return GONE
            elif live_path is None and RESTORED_LINE in victim.log_of_this_start() and not is_banned():
                return RECOVERED
            await asyncio.sleep(LOOK_S)
        return None

    async def check(self, kv):
        cluster = self._stage.cluster
        for daemon in cluster.daemons + cluster.others:
            log = daemon.log_path.read_bytes()
            self._stage.probes.hit("clean scrubs", log.count(b"the scrub found no damage"))
            for line in false_reports(log, [each for each in self.incidents if each.log_path == daemon.log_path]):
                self._stage.violate(f"OnlyDamageIsReported: {daemon.name} logs {line}")


def false_reports(log, incidents):
    """Return the reports of damage in a daemon's log that none of its incidents explains."""
    return [
        line[0].decode(errors="replace")
        for line in DAMAGE_LINE.finditer(log)
        if not any(each.log_start <= line.start() < each.log_end for each in incidents)
    ]


def _bans(group):
    """Count how often the group's leaders have banned a replica for losing acknowledged entries."""
    return sum(len(BAN_LINE.findall(daemon.log())) for daemon in group)


def _harm_when_stopped(victim, harm, rng):
    if victim.paused:  # SIGSTOP takes effect once the writes in progress are complete
        with suppress(ChildProcessError):
            os.waitid(os.P_PID, victim.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    return harm(victim.data_dir, rng)


def _flip(path, start, end, rng):
    damage(path, "flip", rng.randrange(start, end), rng.randrange(8))
    return path


def _live_tables(data_dir):
    engine = data_dir / "engine" / (data_dir / "CURRENT").read_text().strip()
    return [engine / table.name for table in read_listing(str(engine)).live]


def _flip_in_table(data_dir, rng):
    """The second half of a small table is metadata, in which some bytes are unused."""
    if not (tables := _live_tables(data_dir)):
        return None
    path = rng.choice(tables)
    return _flip(path, 0, path.stat().st_size // 2, rng)


def _last_segment(data_dir):
    path = max(data_dir.glob("wal/*.wal"))
    return path, batch_positions(path.read_bytes())


def _flip_in_log(data_dir, rng):
    path, batches = _last_segment(data_dir)
    return _flip(path, *rng.choice(batches[:-1]), rng) if len(batches) > 1 else None


def _flip_in_last_write(data_dir, rng):
    path, batches = _last_segment(data_dir)
    return _flip(path, *batches[-1], rng)


def _flip_after_last_write(data_dir, rng):
    """Leave garbage where the next write would begin, as a power failure may."""
    path, batches = _last_segment(data_dir)
    start = math.ceil(batches[-1][1] / SECTOR_BYTES) * SECTOR_BYTES
    return _flip(path, start, start + 1, rng) if start < path.stat().st_size else None


def _delete_file(data_dir, rng):
    paths = [data_dir / "identity", data_dir / "CURRENT"]
    if tables := _live_tables(data_dir):
        paths += [rng.choice(tables), tables[0].with_name("CURRENT")]
    (path := rng.choice(paths)).unlink()
    return path
