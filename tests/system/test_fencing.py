"""Eight processes increment two fenced counters under a lock, while leaders are killed and holders are paused.

One counter is a row in SQLite, which checks the fencing token. The other is a key that guarded transactions write. Each
holder reads both, and then writes them without a check of its own, so an accepted stale write loses an increment.

Run as a program, this file is one of the processes.
"""

import itertools
import os
import signal
import sqlite3
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, closing, suppress

import pytest

import raftkv
from tests.system.cluster import Cluster, running
from tests.waiting import HANG_S, wait_until

WORKERS = 8
TTL_S = 1.0
ROUNDS_MIN = 12
REFUSALS_MIN = 4
SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE resource (fence, count);
INSERT INTO resource VALUES (0, 0);
CREATE TABLE writes (target, outcome, fence, count);
CREATE TABLE orders (kind, pid);
"""
"""`writes` logs each attempt. `orders` tells the next holder to pause, or all processes to stop."""


def database(path):
    db = sqlite3.connect(path, timeout=HANG_S, isolation_level=None)
    db.execute("PRAGMA synchronous = OFF")
    return db


def work(addresses, path, name, key):
    db = database(path)
    with raftkv.connect(addresses, timeout_s=HANG_S) as kv:
        while not db.execute("SELECT 1 FROM orders WHERE kind = 'stop'").fetchone():
            with suppress(raftkv.LockLost, raftkv.Unavailable), kv.lock(name, ttl_s=TTL_S) as held:
                increment(db, kv, held, key)


def increment(db, kv, held, key):
    rows = db.execute("UPDATE resource SET fence = ?1 WHERE fence <= ?1 RETURNING count", [held.fence]).fetchall()
    total = int(kv.get(key).value) + 1  # outside the transaction, so that only the guard protects it
    txn = kv.transaction().begin()
    txn.guard(held)
    txn.put(key, str(total))
    if db.execute("UPDATE orders SET pid = ? WHERE kind = 'pause' AND pid IS NULL", [os.getpid()]).rowcount:
        # From here on only the servers can refuse the commit, as after a pause right behind the client's own check.
        held._kept.check = lambda: None
        os.kill(os.getpid(), signal.SIGSTOP)
    for [count] in rows:
        accepted = db.execute("UPDATE resource SET count = ? WHERE fence = ?", [count + 1, held.fence]).rowcount
        log(db, "row", "accepted" if accepted else "refused", held, count + 1)
    try:
        txn.commit()
    except raftkv.LockLost:
        log(db, "key", "refused by the client", held, total)
    except (raftkv.Conflict, raftkv.Aborted):
        log(db, "key", "refused", held, total)
    else:
        log(db, "key", "accepted", held, total)


def log(db, target, outcome, held, count):
    db.execute("INSERT INTO writes VALUES (?, ?, ?, ?)", [target, outcome, held.fence, count])


@pytest.mark.release
@pytest.mark.parametrize("key_gid", [1, 2], ids=["single-group", "cross-group"])
def test_no_write_of_a_stale_holder_is_accepted(tmp_path, key_gid):
    cluster, path = Cluster(tmp_path, groups=2, controllers=1, coordinators=1), tmp_path / "resource.db"
    with running(cluster), cluster.client() as kv, closing(database(path)) as db, ExitStack() as stack:
        db.executescript(SCHEMA)
        name, key = cluster.key_of(1, "lock").decode(), cluster.key_of(key_gid).decode()
        kv.put(key, "0")
        command = [sys.executable, "-m", __name__, cluster.addresses, str(path), name, key]
        workers = [stack.enter_context(subprocess.Popen(command)) for _ in range(WORKERS)]
        for worker in workers:
            stack.callback(worker.kill)

        def outcomes():
            assert [worker.poll() for worker in workers] == [None] * WORKERS
            return Counter(db.execute("SELECT target, outcome FROM writes"))

        def wait_for_increments():
            before = outcomes()
            wait_until(lambda: all((outcomes() - before)[target, "accepted"] >= 3 for target in ("row", "key")))

        def paused_holder():
            [pid] = db.execute("SELECT pid FROM orders").fetchone()
            return pid and os.waitid(os.P_PID, pid, os.WSTOPPED | os.WNOHANG) and pid

        kills = 0
        for rounds in itertools.count(1):
            leader = cluster.leader(1 + rounds // 3 % 2)
            if rounds % 3 == 1:  # under load; in the next round, while the holder is paused
                leader.kill()
            db.execute("INSERT INTO orders VALUES ('pause', NULL)")
            pid = wait_until(paused_holder)
            if rounds % 3 == 2:
                leader.kill()
            wait_for_increments()
            db.execute("DELETE FROM orders")
            os.kill(pid, signal.SIGCONT)
            if not leader.running:
                kills += 1
                leader.start()
                leader.wait_ready()
            wait_for_increments()
            seen = outcomes()
            if rounds >= ROUNDS_MIN and min(seen["row", "refused"], seen["key", "refused"]) >= REFUSALS_MIN:
                break
            assert rounds < 10 * ROUNDS_MIN, seen

        db.execute("INSERT INTO orders VALUES ('stop', NULL)")
        assert [worker.wait(HANG_S) for worker in workers] == [0] * WORKERS
        seen = Counter(db.execute("SELECT target, outcome FROM writes"))
        print(f"{rounds} pauses, {kills} leaders killed: {dict(seen)}")
        totals = {"row": db.execute("SELECT count FROM resource").fetchone()[0], "key": int(kv.get(key).value)}
        for target, total in totals.items():
            query = "SELECT fence, count FROM writes WHERE target = ? AND outcome = 'accepted' ORDER BY fence"
            fences, counts = zip(*db.execute(query, [target]), strict=True)
            assert (counts, len(set(fences))) == (tuple(range(1, total + 1)), total), target


if __name__ == "__main__":
    work(*sys.argv[1:])
