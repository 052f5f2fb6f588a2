"""The follower on a simulated cluster."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from typing import Any

import pytest

from raftkv.backup.clocks import read_clock
from raftkv.backup.continuous import increments
from raftkv.backup.continuous.capture import Capture, _page_bytes, set_trails
from raftkv.backup.continuous.chains import Chain
from raftkv.backup.continuous.follower import unfollow
from raftkv.backup.errors import FollowerStopped
from raftkv.client.pinned import PinnedClient
from raftkv.machines.controller.follower_book import HAS_FOLLOWER
from raftkv.machines.rows import KIND_TRAIL
from raftkv.protocol.errors import BadRequest, NotAuthenticated, Unavailable
from tests.acceptance.kv_rig import Rig
from tests.backup.continuous.following import Following, outcome
from tests.backup.continuous.stored import finish


@pytest.fixture
def place() -> Iterator[Following]:
    with Rig(1, 0, shards=2) as rig:
        yield Following(rig)


def write(place: Following, key: bytes, value: bytes = b"v") -> None:
    """Put a key, and wait for the next cut."""
    place.do(place.kv.put(key, value))
    place.rig.sleep(1.1)


def now_ms(place: Following) -> int:
    async def read() -> int:
        return (await read_clock(place.client)).now_ms()

    return place.do(read())


def trail_bytes(place: Following) -> int:
    rows = place.rig.rows(place.rig.leader()).items()
    return sum(len(row) for key, row in rows if key[:1] == b"s" and key[15:16] == KIND_TRAIL and key[16:])


def book(place: Following) -> Any:
    return place.rig.leader(place.rig.cluster.groups[0]).daemon.machine.follower


def test_an_idle_cluster_gets_one_increment_a_minute_and_shows_no_lag(place: Following) -> None:
    place.start().rig.sleep(125)
    assert place.shelf.of(*place.chains) == [1, 2, 3] and len(place.backups) == 1
    assert now_ms(place) - book(place).coverage.latest_unix_ms <= 6_100
    assert book(place).coverage.oldest_unix_ms == place.backups[0].manifest.made_ms
    write(place, b"k")
    assert place.restored() == {b"k": b"v"} and place.notes == []


def test_backups_are_made_regularly_and_the_kept_period_stays_restorable(place: Following) -> None:
    place, states = Following(place.rig, keep_s=12).start(full_backup_s=10, catalog_s=1), {}
    for number in range(40):
        write(place, b"k", b"%d" % number)
        states[now_ms(place)] = {b"k": b"%d" % number}
    assert [each.manifest.number for each in place.backups] == [3, 4, 5]
    kept = {at_ms: state for at_ms, state in states.items() if at_ms >= place.backups[0].manifest.made_ms}
    assert len(kept) >= 18 and {at_ms: place.restored(at_ms) for at_ms in kept} == kept
    assert 12 < place.shelf.of(*place.chains)[0] < 20


def test_manual_backups_do_not_postpone_the_followers(place: Following) -> None:
    place.start(full_backup_s=10, catalog_s=1)
    for _ in range(4):
        place.rig.sleep(3)
        place.do(place.back_up())
    assert len(place.backups) == 6


def test_a_restarted_follower_records_its_period_at_once(place: Following) -> None:
    for keep_ms in (0, 7, 0):
        place.start(keep_ms=keep_ms).stop()
        chain = place.do(Chain.open(place.shelf, *place.chains))
        assert place.do(chain.last_cut(None)).keep_ms == keep_ms


@pytest.mark.parametrize(
    ("backlog_bytes", "read_s", "page_bytes"),
    [(50_000, 0.001, 512), (200_000, 0.005, 5_000), (10_000, 0.08, 4_000), (20_000, 0.08, 4_096), (320_000, 1, 20_000)],
)
def test_pages_grow_with_the_backlog_and_the_round_trip(backlog_bytes: int, read_s: float, page_bytes: int) -> None:
    assert _page_bytes(backlog_bytes, read_s) == pytest.approx(page_bytes, abs=1)


def test_a_restarted_follower_continues_its_chain(place: Following) -> None:
    write(place.start(), b"a")
    place.stop()
    write(place, b"b")
    assert place.restored() == {b"a": b"v"}
    assert place.start().restored() == {b"a": b"v", b"b": b"v"}
    assert (place.shelf.of(*place.chains), len(place.backups), place.notes) == ([1, 2, 3], 1, [])


def test_a_damaged_last_increment_begins_a_new_chain(place: Following) -> None:
    write(place.start(), b"a")
    place.stop()
    (chain,) = place.chains
    place.shelf.files[chain, 2] = place.shelf.files[chain, 2][:-1]
    write(place.start(), b"b")
    assert place.notes == [f"place/changes/{chain.hex()}/000000000002 is truncated, so a new chain begins"]
    assert [each.manifest.chain for each in place.backups] == place.chains and len(place.chains) == 2
    assert place.restored() == {b"a": b"v", b"b": b"v"}


def test_trails_are_trimmed_and_stay_bounded_while_the_follower_is_down(place: Following) -> None:
    keys, sizes = [b"{tag}%094d" % number for number in range(40)], []
    place.start(trail_bytes_max=1_000)
    for key in keys[:15]:
        write(place, key)
    assert len(place.chains) == 1 and trail_bytes(place) < 400
    place.stop()
    for key in keys[15:]:
        place.do(place.kv.put(key, b"v"))
        sizes.append(trail_bytes(place))
    assert 900 < max(sizes) <= 1_000 and sizes[-1] == 0
    write(place.start(trail_bytes_max=1_000), b"later")
    assert len(place.chains) == 2 and "so a new chain begins with a full backup" in place.notes[0]
    assert place.restored() == dict.fromkeys([*keys, b"later"], b"v")


def test_a_large_change_takes_several_increments_and_only_the_last_is_a_cut(
    place: Following, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(increments, "WEIGHT_MAX", 1)
    monkeypatch.setattr("raftkv.backup.continuous.capture.PAGE_BYTES_MIN", 3 * 1024)
    pairs = {b"%0500d" % number: b"v" for number in range(20)}
    place.start().stop()
    place.do(place.kv.put_many(pairs))
    chain = finish(Chain.open(place.start().shelf, *place.chains))
    headers = [finish(chain.header(number)) for number in chain.numbers]
    assert [header.is_cut for header in headers] == [True, False, False, True]
    assert [place.restored(header.made_ms) for header in headers[1:]] == [{}, {}, pairs]


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_failing_place_is_retried_and_nothing_is_trimmed_meanwhile(place: Following, is_stored: bool) -> None:
    async def fail(*increment: Any) -> bool:
        if is_stored:
            await create(*increment)
        raise OSError(errno.ENOSPC, "No space left on device")

    create, keys = place.shelf.create, [b"%0100d" % number for number in range(7)]
    place.shelf.create = fail
    place.start(trail_bytes_max=1_000)
    for key in keys:
        write(place, key)
    assert trail_bytes(place) == 7 * 103
    place.shelf.create = create
    place.rig.sleep(4)
    assert place.notes == [
        "storing changes failed, and is retried: [Errno 28] No space left on device",
        "storing changes works again",
    ]
    assert len(place.chains) == 1 and place.restored() == dict.fromkeys(keys, b"v")


def test_a_follower_for_another_place_is_refused_until_the_first_has_been_silent(place: Following) -> None:
    other = Following(place.start().rig).start()
    assert (type(other.task.result()), str(other.task.result()), other.chains) == (FollowerStopped, HAS_FOLLOWER, [])
    write(place, b"a")
    assert place.restored() == {b"a": b"v"}
    place.stop()
    place.rig.sleep(32)
    write(other.start(), b"b")
    assert str(place.start().task.result()) == HAS_FOLLOWER and other.restored() == {b"a": b"v", b"b": b"v"}


def test_two_followers_for_one_place_share_its_chain(place: Following) -> None:
    first, pairs = place.start().task, {}
    place.start()
    for number in range(6):
        write(place, b"%d" % number)
        pairs[b"%d" % number] = b"v"
        assert place.restored() == pairs
    assert len(place.chains) == 1 and not first.done() and not place.task.done()


def test_unfollowing_stops_the_follower_and_deletes_the_trails(place: Following) -> None:
    write(place.start(), b"a")
    place.do(unfollow(place.client, place.kv))
    write(place, b"b")
    assert "was ended with `raftkv-ctl Backup --unfollow`" in str(place.task.result())
    assert (trail_bytes(place), book(place).lag_ms(0), place.restored()) == (0, None, {b"a": b"v"})
    write(place.start(), b"c")
    assert len(place.chains) == 2 and sorted(place.restored()) == [b"a", b"b", b"c"]


@pytest.mark.parametrize("groups", [1, 2])
def test_cuts_go_on_while_the_controllers_are_down(groups: int) -> None:
    with Rig(1, 0, shards=2, groups=groups, coordinators=1) as rig:
        place, controller = Following(rig).start(), rig.cluster.groups[0].processes[0]
        rig.end(controller, "kill")
        for number in range(17):
            write(place, b"k", b"%d" % number)
            assert place.restored() == {b"k": b"%d" % number}
        rig.revive(controller)
        rig.sleep(5)
        assert [note.split(",")[0].removeprefix("reporting to the controllers ") for note in place.notes] == [
            "failed",
            "works again",
        ]


def test_a_cut_has_the_retention_rules_of_its_time(place: Following) -> None:
    place.do(place.kv.retain(b"old/", 60))
    place.start()
    before_ms = now_ms(place)
    place.do(place.kv.retain(b"old/", None))
    place.do(place.kv.retain(b"new/", 90))
    place.rig.sleep(1.1)
    assert [place.contents(at_ms).rules for at_ms in (before_ms, None)] == [{b"old/": 60_000}, {b"new/": 90_000}]


def test_a_cluster_below_version_6_is_refused() -> None:
    with Rig(1, 0, shards=2, cluster_version=5) as rig:
        place = Following(rig).start()
        assert "requires cluster version 6, but the cluster has version 5" in str(place.task.result())


def test_stale_copy_of_the_place_does_not_replace_the_follower(place: Following) -> None:
    place.start(trail_bytes_max=4000)
    copy = Following(place.rig)
    copy.shelf.files, copy.backups = dict(place.shelf.files), list(place.backups)
    for number in range(6):
        write(place, b"%d" % number + bytes(900))
    copy.start(trail_bytes_max=4000)
    write(place, b"later")
    assert str(copy.task.result()) == HAS_FOLLOWER
    assert not place.task.done() and len(place.chains) == 1 and b"later" in place.restored()


def lose_increments(place: Following) -> None:
    create = place.shelf.create

    async def in_existing_folder(chain: bytes, number: int, content: bytes) -> bool:
        if number > 1 and chain not in place.chains:
            raise OSError(errno.ENOENT, "the directory has disappeared")
        return await create(chain, number, content)

    place.shelf.files.clear()
    place.shelf.create = in_existing_folder


def test_deleted_increments_begin_one_new_chain(place: Following) -> None:
    lose_increments(place.start(catalog_s=2))
    write(place, b"a")
    place.rig.sleep(10)
    assert len(place.chains) == 1 and len(place.backups) == 2 and place.restored() == {b"a": b"v"}


def test_nothing_is_written_to_a_place_that_has_disappeared(place: Following) -> None:
    lose_increments(place.start(catalog_s=2))
    place.backups.clear()
    write(place, b"a")
    place.rig.sleep(10)
    assert not place.backups and not place.chains


def test_chain_keeps_its_id_while_a_shard_is_unavailable(place: Following, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[bytes] = []

    async def failing_at_first(kv: Any, chain: bytes, bytes_max: int) -> list[int]:
        asked.append(chain)
        if len(asked) < 3:
            raise Unavailable("no leader")
        return await set_trails(kv, chain, bytes_max)

    monkeypatch.setattr("raftkv.backup.continuous.follower.set_trails", failing_at_first)
    place.start()
    assert asked == 3 * place.chains


@pytest.mark.parametrize(("refusals", "goes_on"), [(1, True), (2, True), (3, False)])
def test_only_repeated_refusals_of_the_login_end_the_follower(
    place: Following, monkeypatch: pytest.MonkeyPatch, refusals: int, goes_on: bool
) -> None:
    async def refused_at_first(kv: Any) -> PinnedClient:
        if errors:
            raise errors.pop()
        return await take(kv)

    take, errors = PinnedClient.take, [NotAuthenticated("authentication has been turned on")] * refusals
    place.start()
    monkeypatch.setattr(PinnedClient, "take", refused_at_first)
    write(place, b"a")
    place.rig.sleep(2)
    if goes_on:
        assert not place.task.done() and place.restored() == {b"a": b"v"}
    else:
        assert isinstance(place.task.result(), NotAuthenticated)


def test_position_within_an_item_is_refused(place: Following) -> None:
    chain = place.do(place.client.begin_chain(None))
    positions = place.do(set_trails(place.kv, chain, 1 << 20))

    async def read() -> Any:
        snapshot = await PinnedClient.take(place.kv)
        return await Capture(snapshot, chain, [position + 1 for position in positions]).next_changes()

    for number in range(8):  # so that both shards have items
        place.do(place.kv.put(b"%d" % number, b"v"))
    error = place.do(outcome(read()))
    assert isinstance(error, BadRequest) and "no item of the trail" in str(error)
