"""The user table: the controllers' changes against a model, the limits, and the groups' copies."""

from __future__ import annotations

import itertools
import random
from typing import Any

import msgpack
import pytest

from raftkv.machines.commands.replicated import UpdateUsers
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.rows import AUTH_KEY, USER_PREFIX
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.users import UserTable, size_of
from raftkv.protocol import limits
from raftkv.protocol.errors import BadRequest, from_result
from raftkv.protocol.frames import FrameParser, encode_frame
from raftkv.protocol.users import (
    ADMIN,
    BACKUP,
    BY_NAME,
    BY_PREFIX,
    CERTIFICATE,
    CHANNEL,
    MONITOR,
    READ,
    SCRIPT,
    WRITE,
    Mode,
    Outcome,
    Permissions,
    User,
)
from tests.machines.support import CLUSTER_ID, Controllers, Replica
from tests.wire import ADD_USER, ALLOW, AUTH, DENY, INIT_CLOSED, REMOVE_USER, SECRET, USERS

A, B, C = (bytes([number]) * 32 for number in range(3))


class Table(Controllers):
    def __init__(self, cluster_version: int = UpdateUsers.since, *, init: bool = True) -> None:
        super().__init__(init=init)
        self.machine.set_cluster_version(cluster_version)
        self.users = self.machine.users

    def change(self, number: int, *fields: Any) -> Outcome:
        result = self.run_one(self.client.command(number, *fields, shard=-1))
        if result[0]:
            raise from_result(result)
        return Outcome.unpack(result[1])

    def refuses(self, text: str, number: int, *fields: Any) -> None:
        before = state(self.users)
        with pytest.raises(BadRequest, match=text):
            self.change(number, *fields)
        assert state(self.users) == before


def state(table: UserTable) -> Any:
    return table.num, table.mode, table.revoked_num, table.size_bytes, dict(table.users)


def reloaded(replica: Replica[Any]) -> UserTable:
    table = UserTable()
    table.load(replica.engine)
    return table


def user_rows(replica: Replica[Any]) -> dict[bytes, bytes]:
    return {key: row for key, row in replica.engine.rows.items() if key.startswith(USER_PREFIX)}


def copy_at(cluster_version: int = UpdateUsers.since, *, is_group: bool = True) -> Replica[Any]:
    replica: Replica[Any] = Replica(KvMachine(1) if is_group else CoordinatorMachine())
    replica.machine.set_cluster_version(cluster_version)
    return replica


# ---- permissions

PREFIXES = [bytes(each) for length in range(3) for each in itertools.product(b"a\xff", repeat=length)]
KEYS = [bytes(each) for length in range(4) for each in itertools.product(b"a\xff", repeat=length)]
GIVES = {WRITE: (WRITE, READ), BACKUP: (BACKUP, MONITOR), ADMIN: tuple(BY_NAME.values())}


def effect(grants: set[tuple[int, bytes]]) -> set[tuple[int, bytes]]:
    """Return each (permission, key) that the grants allow, by brute force."""
    return {
        (given, key)
        for bit, prefix in grants
        for given in GIVES.get(bit, (bit,))
        for key in KEYS
        if key.startswith(prefix)
    }


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_allow_and_deny_agree_with_a_model(seed: int) -> None:
    rng, table = random.Random(seed), Table()
    table.change(SECRET, "u", A, False)
    model: set[tuple[int, bytes]] = set()
    refusals = revocations = 0
    for _ in range(400):
        bits = set(rng.choices([READ, WRITE, CHANNEL, SCRIPT, MONITOR, BACKUP, ADMIN], [6, 6, 3, 1, 1, 1, 1], k=2))
        prefix = rng.choice([b"", *PREFIXES]) if sum(bits) & BY_PREFIX and not bits & {ADMIN, BACKUP} else b""
        named = {(bit, prefix if bit & BY_PREFIX else b"") for bit in bits}
        number = rng.choice([ALLOW, DENY, DENY])
        kept = {(bit, at) for bit, at in model if not any(bit == b and at.startswith(p) for b, p in named)}
        after = model | named if number == ALLOW else kept
        denied = {(bit, key) for bit, at in named for key in KEYS if key.startswith(at)}
        if number == DENY and denied & effect(after):
            table.refuses("would keep", DENY, "u", sum(bits), prefix)
            refusals += 1
            continue
        outcome = table.change(number, "u", sum(bits), prefix)
        allowed = effect(after)
        assert (outcome.has_changed, outcome.has_revoked) == (after != model, not allowed >= effect(model))
        permissions = Permissions(table.users.users["u"].grants)
        assert {(bit, key) for bit in BY_NAME.values() for key in KEYS if permissions.allows(bit, key)} == allowed
        model, revocations = after, revocations + outcome.has_revoked
    assert refusals > 20 and revocations > 20


def test_a_refused_deny_names_the_grant_that_is_in_the_way() -> None:
    table = Table()
    table.change(ADD_USER, "u", [A], [[b"a/", WRITE | CHANNEL], [b"", BACKUP]])
    table.refuses("keep read through the grant of write on prefix 'a/';", DENY, "u", READ, b"a/b")
    table.refuses("keep monitor through the grant of backup;", DENY, "u", MONITOR, b"")
    table.refuses("can't be limited to a prefix", ALLOW, "u", ADMIN | READ, b"a/")
    table.refuses("can't be limited to a prefix", DENY, "u", SCRIPT, b"a/")


# ---- users and modes


def test_credentials_rotate() -> None:
    table = Table()
    for credential, keeps_old, expected, revokes in (
        (A, True, (A,), False),
        (B, True, (A, B), False),
        (None, False, (B,), True),
        (None, False, (B,), False),
        (CERTIFICATE, True, (B, CERTIFICATE), False),
    ):
        assert table.change(SECRET, "u", credential, keeps_old).has_revoked == revokes
        assert table.users.users["u"].credentials == expected
    table.refuses("--drop-old", SECRET, "u", C, True)
    assert table.users.listing() == [4, 0, [["u", 1, True, {}]]]
    assert not table.change(ADD_USER, "u", [A], [[b"", ADMIN]]).has_changed
    assert table.change(SECRET, "u", C, False).has_revoked
    assert table.users.users["u"] == User((C,), {}, 5)


def test_a_retry_gets_the_first_outcome() -> None:
    table = Table()
    table.change(SECRET, "u", A, False)
    command = table.client.command(REMOVE_USER, "u", shard=-1)
    assert table.run(command, command) == [[0, Outcome(2, True, True).pack()]] * 2


def test_the_cluster_keeps_an_admin() -> None:
    table = Table()
    table.refuses("no user is an admin", AUTH, Mode.ON)
    table.change(ADD_USER, "a", [A], [[b"", ADMIN]])
    assert table.change(AUTH, Mode.ON) == Outcome(2, True, True)
    table.refuses("last admin", REMOVE_USER, "a")
    table.refuses("last admin", DENY, "a", ADMIN, b"")
    table.change(ADD_USER, "b", [B], [[b"", ADMIN]])
    assert table.users.revoked_num == 2
    assert table.change(REMOVE_USER, "a").num == table.users.revoked_num == 4


def test_only_a_new_cluster_is_created_closed() -> None:
    for exists in (False, True):
        table = Table(init=exists)
        assert table.run_one([INIT_CLOSED, CLUSTER_ID, 10]) == [0, 0]
        assert reloaded(table).mode == (Mode.OFF if exists else Mode.ON)


def test_names_are_compared_bytewise_in_any_script() -> None:
    names = ["zo\u00eb", "zoe\u0308", "Zo\u00eb", "用户", "مستخدم", "a b", "🔑" * 16, "\U0010ffff", "x" * 64]
    table = Table()
    for name in names:
        table.change(SECRET, name, A, False)
    assert sorted(reloaded(table).users) == sorted(names)
    for name in ("", "🔑" * 16 + "x", "a\nb", "a\x00", "a\x85"):
        table.refuses("a user name", SECRET, name, A, False)
    table.refuses("field `name`", SECRET, b"bytes", A, False)


def test_the_rows() -> None:
    table = Table()
    table.change(ADD_USER, "é", [A, CERTIFICATE], [[b"b", WRITE], [b"a", READ]])
    table.change(AUTH, Mode.TRIAL)
    assert msgpack.unpackb(table.engine.rows["gué".encode()]) == [[A, b""], {b"b": 2, b"a": 1}, 1]
    assert msgpack.unpackb(table.engine.rows[b"gv"]) == [2, 1, 0, 0]


# ---- limits


def test_the_limits_of_one_user() -> None:
    table = Table()
    table.change(ADD_USER, "u", [A], [[b"%02d" % n, READ] for n in range(limits.GRANTS_MAX - 1)])
    table.refuses("limited to 1024 bytes", ALLOW, "u", READ, b"p" * (limits.GRANT_PREFIX_BYTES_MAX + 1))
    table.change(ALLOW, "u", READ, b"p" * limits.GRANT_PREFIX_BYTES_MAX)
    table.refuses("at most 64 prefixes", ALLOW, "u", READ, b"q")
    assert table.change(ALLOW, "u", WRITE, b"00").has_changed


@pytest.mark.long
def test_a_full_table_fits_into_one_entry_and_loads() -> None:
    """Many short prefixes have the largest encoding for their size, and a removal adds the list of all names."""
    table = Table()
    users = table.users
    for number in range(limits.USERS_MAX - 1):
        name, user = f"{number:05}", User((A,), {b"%012d" % n: READ for n in range(limits.GRANTS_MAX)}, 1)
        users.users[name] = user
        users.size_bytes += size_of(name, user)
    users.num = users.removed_num = 1
    room = limits.USER_TABLE_BYTES_MAX - users.size_bytes
    users.users["00000"] = User((A,), {**users.users["00000"].grants, b"x" * (room - 100): READ}, 1)
    users.size_bytes += room - 100
    table.change(SECRET, "last", A, False)
    table.refuses("more than 10000 users", SECRET, "one more", A, False)
    table.refuses("limited to 8388608 bytes", ALLOW, "last", READ, b"p" * 65)
    table.change(ALLOW, "last", READ, b"p" * 64)
    assert users.size_bytes == limits.USER_TABLE_BYTES_MAX
    frame = encode_frame(users.changes_since(0).to_array())
    assert len(frame) + limits.USERS_MAX * (limits.USER_NAME_BYTES_MAX + 32) < limits.FRAME_BYTES_MAX * 0.8
    copy = copy_at()
    assert copy.run(*FrameParser().feed(frame)) == [[0, users.num]]
    assert state(reloaded(copy)) == state(users)


# ---- copies


def random_change(rng: random.Random) -> list[Any]:
    name, bits = rng.choice("abcé"), rng.choice([READ, WRITE, ADMIN])
    changes: list[list[Any]] = [
        [SECRET, name, rng.choice([A, B, None]), rng.random() < 0.5],
        [ALLOW, name, bits, rng.choice([b"", b"p"])],
        [DENY, name, bits, b""],
        [REMOVE_USER, name],
        [ADD_USER, name, [C], [[b"p", READ]]],
        [AUTH, rng.randrange(3)],
    ]
    return rng.choice(changes)


@pytest.mark.parametrize("is_group", [True, False])
def test_a_copy_converges_from_any_number(is_group: bool) -> None:
    """Fetched changes may arrive late, twice and out of order, as they do after an election."""
    rng, table = random.Random(1), Table()
    copies = [copy_at(is_group=is_group) for _ in range(8)]
    states, fetched = {0: state(table.users)}, []
    for _ in range(500):
        table.run_one(table.client.command(*random_change(rng), shard=-1))
        states[table.users.num] = state(table.users)
        copy = rng.choice(copies)
        fetched.append(table.users.changes_since(rng.choice([copy.machine.users.num, rng.randint(0, table.users.num)])))
        update = rng.choice(fetched[-5:])
        since, num = update.base_num, update.num
        before = copy.machine.users.num
        assert (copy.run_one(update)[0] == 0) == (since <= before)
        assert (
            state(copy.machine.users)
            == state(reloaded(copy))
            == states[max(num, before) if since <= before else before]
        )
    assert state(reloaded(table)) == state(table.users)
    for copy in copies:
        copy.run_one(table.users.changes_since(copy.machine.users.num))
        assert user_rows(copy) == user_rows(table)
    assert reloaded(table).removed_num == table.users.removed_num > 0


@pytest.mark.parametrize("cluster_version", range(UpdateUsers.since))
def test_nothing_is_stored_below_the_users_cluster_version(cluster_version: int) -> None:
    rng, table = random.Random(0), Table(cluster_version, init=False)
    replicas = [table, copy_at(cluster_version), copy_at(cluster_version, is_group=False)]
    results = [table.run_one([INIT_CLOSED, CLUSTER_ID, 10])]
    results += [copy.run_one([USERS, 0, 1, 2, 1, [["u", [A], {}, 1]], None]) for copy in replicas[1:]]
    replicas.append(table := Table(cluster_version))
    results += [table.run_one(table.client.command(*random_change(rng), shard=-1)) for _ in range(50)]
    assert all(result[0] != 0 for result in results)
    assert not [key for each in replicas for key in each.engine.rows if key.startswith((USER_PREFIX, AUTH_KEY))]


def variants(value: Any) -> list[Any]:
    """Return copies of a value in which one item, at any depth, is replaced or missing."""
    found: list[Any] = [
        None,
        True,
        -1,
        3,
        2**63,
        1.0,
        "",
        "x" * 99,
        b"",
        b"x" * 2000,
        [],
        [[]],
        {},
        {"a": 1},
        {b"a": None},
    ]
    for index, item in enumerate(value if type(value) is list else ()):
        found.append([*value[:index], *value[index + 1 :]])
        found += [[*value[:index], variant, *value[index + 1 :]] for variant in variants(item)]
    return found


@pytest.mark.long
def test_a_malformed_command_never_raises_and_leaves_a_table_that_can_be_copied() -> None:
    table, refusals = Table(), 0
    commands: list[list[Any]] = [
        [ADD_USER, "v", [A, CERTIFICATE], [[b"p", READ]]],
        [SECRET, "u", A, False],
        [ALLOW, "u", READ, b"p"],
        [DENY, "u", READ, b"p"],
        [AUTH, 1],
        [REMOVE_USER, "u"],
    ]
    for number, *good in commands:
        for fields in [each for each in variants(good) if type(each) is list]:
            table.run_one(table.client.command(REMOVE_USER, "v", shard=-1))
            refusals += table.run_one(table.client.command(number, *fields, shard=-1))[0] != 0
            copy = copy_at()
            copy.run_one(table.users.changes_since(0))
            assert state(copy.machine.users) == state(reloaded(table))
    for is_group, fields in itertools.product((True, False), variants([0, 2, 2, 1, [["u", [A], {b"p": 1}, 1]], ["u"]])):
        copy = copy_at(is_group=is_group)
        refusals += copy.run_one([USERS, *fields] if type(fields) is list else [USERS, fields])[0] != 0
        assert state(copy.machine.users) == state(reloaded(copy))
    assert refusals > 500
