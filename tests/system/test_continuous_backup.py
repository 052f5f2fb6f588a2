"""The continuous backup, through the real commands: restores to random times, after faults under a checked load.

`counted_writers.py` says what a restore must contain, without reading the backup. `-s` shows the measured figures.
"""

from __future__ import annotations

import asyncio
import random
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from raftkv import SyncRaftKV
from raftkv.backup.continuous import increments
from raftkv.backup.continuous.replay import Progress
from raftkv.backup.requests import BackupClient
from raftkv.protocol.errors import NotAuthenticated
from tests.cli.clusters import Ran, run
from tests.system.backup_commands import begin, stored
from tests.system.cluster import Cluster, running
from tests.system.counted_writers import (
    BRIEF_TTL_S,
    DB1,
    TTL_SLACK_S,
    Deletions,
    JobNotBack,
    Span,
    Writer,
    all_writers,
    check_state,
    read_state,
    writing,
)
from tests.system.followed import SHARDS, Follower, Listing, Place, Site, covered_s, listing, minio, site_of
from tests.waiting import HANG_S, wait_until

BULK_KEYS = 1_150 * SHARDS
"""Gives each shard more keys than FLUSHDB deletes one by one."""
SHAPES = [(2, 7), (1, 1), (1, 16), (3, 5), (1, 3), (2, 4), (1, 10)]
"""The numbers of groups and shards of the restored clusters."""
CRASHES = 5


class Size(NamedTuple):
    nodes: int
    faults: Sequence[str]
    times: int


SHORT = Size(1, ["shardkv", "follower", "migration"], 1)
FULL = Size(
    3,
    ["shardkv", "follower", "migration", "coordinator", "backup", "shardkv", "controller", "follower", "migration"],
    20,
)


class History(NamedTuple):
    """What was written while a follower ran. `times_s` are random times at which it ran, or was down."""

    size: Size
    place: Place
    writers: list[Writer]
    listings: list[Listing]
    times_s: list[float]
    secrets: dict[str, str]
    revoked: Span

    def allowed(self, at_s: float) -> Span:
        return Span(covered_s(self.listings, at_s), at_s)


def inject(site: Site, fault: str) -> None:
    if fault == "follower":
        site.follower.check_running()
        time.sleep(random.random())
        site.follower.kill()
        time.sleep(random.random())
        site.follower.start()
    elif fault == "migration":
        site.migrate_shard()
    elif fault == "backup":
        assert (ran := site.as_saver("backup", site.place.url)).code == 0, ran
    else:
        site.kill_leader(fault)


def record(folder: Path, place: Place, size: Size) -> History:
    with site_of(folder / "source", place, size.nodes) as site:
        secrets = {name: site.add_user(name, "read") for name in ("rotated", "removed")}
        writers = all_writers(site.clients, BULK_KEYS)
        with writing(writers) as wait_for_steps, listing(place) as listings:
            wait_for_steps(1)
            site.follower.start()
            place.wait_for_cut()
            first_s = time.time()
            secrets["replacement"] = site.cluster.ctl("secret", "rotated").strip()
            site.cluster.ctl("deny", "removed", "--all")
            revoked = Span(first_s, time.time())
            for fault in size.faults:
                inject(site, fault)
                wait_for_steps(1)
                place.wait_for_cut()
            last_s = time.time()
            site.follower.check_running()
    assert len({Path(name).parent for name in place.increments()}) == 1, "a fault has broken the chain"
    width_s = (last_s - first_s) / size.times
    times_s = [round(first_s + (part + random.random()) * width_s, 3) for part in range(size.times)]
    print(f"{last_s - first_s:.0f} s, {len(place.increments())} increments, steps:", [len(w.steps) for w in writers])
    return History(size, place, writers, listings, times_s, secrets, revoked)


@pytest.fixture(
    scope="module",
    params=["short", *(pytest.param(kind, marks=pytest.mark.release) for kind in ("directory", "minio"))],
)
def history(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[History]:
    folder = tmp_path_factory.mktemp(request.param)
    with minio(folder) if request.param == "minio" else nullcontext(Place.directory(folder / "backups")) as place:
        yield record(folder, place, SHORT if request.param == "short" else FULL)


@contextmanager
def empty_cluster(folder: Path, groups: int = 1, shards: int = 3, coordinators: int = 0) -> Iterator[Cluster]:
    shape = {"groups": groups, "shards": shards, "coordinators": coordinators}
    with running(Cluster(folder, replicas=1, controllers=1, redis="plain", **shape)) as cluster:
        yield cluster


def try_restore(cluster: Cluster | None, place: Place, *options: str) -> Ran:
    variables = {"RAFTKV_CONTROLLERS": cluster.addresses, "RAFTKV_TIMEOUT": str(HANG_S)} if cluster else {}
    return run("raftkv-ctl", "restore", place.url, *options, **variables, **place.environment)


def restore(cluster: Cluster | None, place: Place, *options: str) -> None:
    """Database 1 is empty after FLUSHDB, and a selection without keys has the exit code 4."""
    assert (ran := try_restore(cluster, place, *options)).code in (0, 4 * ("--db" in options)), ran


def at(unix_s: float) -> tuple[str, str]:
    return "--at", f"@{unix_s:.3f}"


def restore_and_check(
    cluster: Cluster, place: Place, writers: Sequence[Writer], allowed: Span, *commands: Sequence[str]
) -> Span:
    """Restore with each list of options, and check the result. Return the bounds of the moment that it shows."""
    time.sleep(max(0, allowed.end_s + BRIEF_TTL_S + TTL_SLACK_S - time.time()))
    began_s = time.time()
    for options in commands:
        restore(cluster, place, *options)

    def checked() -> Span | None:
        found = read_state(cluster)
        age = Span(began_s - allowed.end_s, time.time() - min(writer.steps[1].start_s for writer in writers))
        with suppress(JobNotBack):
            return check_state(writers, found, allowed, age)

    return wait_until(checked, lambda: "the job of an unconfirmed pop has not returned", pause_s=0.2)


def test_a_full_restore_has_the_state_at_its_time(history: History, tmp_path: Path) -> None:
    place, lags_s = history.place, []
    for number, at_s in enumerate(history.times_s):
        with empty_cluster(tmp_path / str(number), *SHAPES[number % len(SHAPES)]) as target:
            moment = restore_and_check(target, place, history.writers, history.allowed(at_s), at(at_s))
        lags_s.append(max(0, at_s - moment.end_s))
    print("the oldest missing write was acknowledged so many seconds earlier:", *(f"{lag:.1f}" for lag in lags_s))


def test_a_partial_restore_has_the_state_at_its_time(history: History, tmp_path: Path) -> None:
    place, keeper = history.place, history.writers[1]
    writers = [writer for writer in history.writers if writer is not keeper]
    only = [word for writer in writers for word in ("--only", writer.prefixes[0].decode())]
    with empty_cluster(tmp_path, groups=2, shards=7, coordinators=1) as target, target.client() as kv:
        for at_s in history.times_s:
            commands = [*at(at_s), *only], [*at(at_s), "--db", "1", "--only", "cache:"]
            restore_and_check(target, place, writers, history.allowed(at_s), *commands)
            verified = {key: entry.value for key, entry in read_state(target).items() if not key.startswith(DB1)}
            kv.delete_prefix(b"", all=True)
            keys = {b"window:hash", b"window:stream", b"job:queue", b"lease:first", *random.sample(list(verified), 5)}
            restore(target, place, *at(at_s), *(word for key in keys for word in ("--key", key.decode())))
            assert {key: entry.value for key, entry in read_state(target).items()} == {k: verified[k] for k in keys}
            kv.delete_prefix(b"", all=True)


def test_the_load_has_made_range_deletes_and_receipts(history: History) -> None:
    """Otherwise the tests above would show less than they claim."""
    changes = []
    for name in history.place.increments():
        content = history.place.read(name)
        body = increments.checked_body(increments.decode_header(content, name), content, name)
        changes += increments.decode_body(body, name).changes.values()
    assert any(low.startswith(DB1) for each in changes for low, _ in each.cleared)
    assert any(each.receipts for each in changes)
    assert any(b"job:queue" in each.pages for each in changes) and any(b"window:set" in each.pages for each in changes)


def test_restored_users_lack_the_secrets_that_were_revoked_before_the_cut(history: History, tmp_path: Path) -> None:
    def accepted(folder: str, *options: str) -> set[str]:
        names = set()
        with empty_cluster(tmp_path / folder) as target:
            restore(target, history.place, *options)
            for name, secret in history.secrets.items():
                login = {"user": "rotated" if name == "replacement" else name, "password": secret}
                with SyncRaftKV(target.controller_addresses, timeout_s=HANG_S, **login) as kv:
                    try:
                        kv.get("bank:n")
                    except NotAuthenticated:
                        continue
                names.add(name)
        return names

    assert accepted("after", "--users") == {"replacement"}
    if history.size is FULL:
        assert accepted("before", "--only-users", *at(history.revoked.start_s)) == {"rotated", "removed"}


def flip_last_byte(path: Path) -> None:
    content = path.read_bytes()
    path.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))


DAMAGE: dict[str, Callable[[Path], object]] = {
    "is missing": Path.unlink,
    "is truncated": lambda path: path.write_bytes(path.read_bytes()[:-1]),
    "has been changed": flip_last_byte,
}


def test_a_damaged_increment_is_an_error_that_names_it(history: History, tmp_path: Path) -> None:
    place, name = Place.directory(tmp_path / "copy"), history.place.increments()[-2]
    for each in history.place.names():
        (tmp_path / "copy" / each).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "copy" / each).write_bytes(history.place.read(each))
    path = tmp_path / "copy" / name
    shutil.copy(path, tmp_path / "intact")
    with empty_cluster(tmp_path) as target:
        forms = [("--check",), ("--only", "bank:"), ()]
        for (problem, damage), form in zip(DAMAGE.items(), forms, strict=True):
            damage(path)
            for options in forms if history.size is FULL else [form]:
                ran = try_restore(target, place, *options)
                assert ran.code == 1 and f"{path} {problem}" in ran.err, (options, ran)
            shutil.copy(tmp_path / "intact", path)
        restore_and_check(target, place, history.writers, history.allowed(history.listings[-1].after_s + 1), ())


@pytest.mark.release
def test_killing_everything_loses_only_the_writes_since_the_last_cut(tmp_path: Path) -> None:
    place, losses_s = Place.directory(tmp_path / "backups"), []
    with site_of(tmp_path / "source", place, nodes=3) as site:
        writers = [writer for writer in all_writers(site.clients, 0) if not isinstance(writer, Deletions)]
        with writing(writers) as wait_for_steps, listing(place) as listings:
            site.follower.start()
            for number in range(CRASHES):
                wait_for_steps(10)
                place.wait_for_cut()
                time.sleep(1 + random.random())
                killed_s = site.kill_everything()
                with empty_cluster(tmp_path / str(number), *SHAPES[number]) as target:
                    allowed = Span(covered_s(listings, killed_s), killed_s)
                    moment = restore_and_check(target, place, writers, allowed, ())
                losses_s.append(max(0, killed_s - moment.end_s))
                site.restart()
    print("seconds of acknowledged writes lost (target 3, goal 1.5):", *(f"{loss:.2f}" for loss in losses_s))


@pytest.mark.release
def test_a_deleted_prefix_is_restored_into_the_running_cluster(tmp_path: Path) -> None:
    place, pairs = Place.directory(tmp_path / "backups"), {b"user:%d" % n: b"%d" % n for n in range(BULK_KEYS)}
    with site_of(tmp_path / "source", place, nodes=1) as site, writing(all_writers(site.clients, 0)[:1]):
        kv = site.clients.kv
        site.follower.start()
        kv.put_many(pairs)
        place.wait_for_cut()
        before_s = time.time()
        assert kv.delete_prefix("user:") == len(pairs)
        place.wait_for_cut()
        command = ("restore", place.url, *at(before_s), "--only", "user:")
        assert f"would restore {len(pairs)} keys" in site.cluster.ctl(*command, "--dry-run").replace(",", "")
        assert kv.count("user:") == 0
        site.cluster.ctl(*command)
        assert {key: found.value for key, found in kv.scan("user:")} == pairs
        assert site.as_saver("backup", "--unfollow").code == 0
        assert site.follower.popen.wait(HANG_S) == 1 and "--unfollow" in site.follower.log_path.read_text()


def progress_of(cluster: Cluster) -> Progress:
    async def ask() -> Progress:
        async with BackupClient(cluster.controller_addresses, timeout_s=HANG_S) as client:
            return Progress.of((await client.standing()).restore)

    return asyncio.run(ask())


def kill_when(command: subprocess.Popen[str], condition: Callable[[], object]) -> None:
    with command:
        try:
            wait_until(lambda: condition() or command.poll() is not None, pause_s=0.1)
        finally:
            command.kill()
        assert command.wait() < 0, command.communicate()


@pytest.mark.release
def test_a_restore_resumes_after_kills_in_the_base_and_in_the_increments(tmp_path: Path) -> None:
    place = Place.directory(tmp_path / "backups")
    pairs = {b"small:%d" % number: random.randbytes(4_000) for number in range(2_000)}
    with empty_cluster(tmp_path / "source", 2, 4, coordinators=1) as source, source.client() as kv:
        kv.put_many(pairs)
        variables = {"RAFTKV_CONTROLLERS": source.addresses, "RAFTKV_TIMEOUT": str(HANG_S)}
        with Follower(place, variables, tmp_path / "follower.log") as follower:
            follower.start()
            for round_ in range(6):  # each overwrites half of the previous one, so a repeated step would show
                large = {b"large:%d" % (50 * round_ + number): random.randbytes(100_000) for number in range(100)}
                kv.put_many(large)
                kv.delete_prefix(gone := b"small:%d" % (round_ + 1))
                pairs = {key: value for key, value in (pairs | large).items() if not key.startswith(gone)}
                goal = len(place.increments()) + 2
                wait_until(lambda: kv.put("tick", "") and len(place.increments()) >= goal, pause_s=0.1)  # noqa: B023
    with empty_cluster(tmp_path / "target", 3, 7) as target:
        kill_when(begin(target, "restore", place.url, "--rate", "64k"), lambda: progress_of(target).suffix)
        assert progress_of(target).step == 0
        kill_when(begin(target, "restore", place.url, "--rate", "2M"), lambda: progress_of(target).done)
        assert 0 < progress_of(target).done < len(place.increments())
        restore(target, place)
        assert stored(target) == pairs | {b"tick": b""}
