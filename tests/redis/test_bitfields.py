"""BITFIELD, in the cases that a comparison with Redis can't cover. tests/system/redis_commands.py has the others."""

from __future__ import annotations

import pytest

from raftkv.machines.records import Found
from raftkv.protocol.limits import VALUE_BYTES_MAX
from raftkv.redis.execution.view import TOO_LONG, View
from raftkv.redis.table import LONG_ARGUMENTS_MIN
from tests.redis.rig import RedisRig, admitted, on_a_leader


@pytest.mark.parametrize("operations", ["", " GET u8 800", " SET u8 0 97", " OVERFLOW FAIL INCRBY u8 0 200"])
def test_a_command_that_changes_no_bit_writes_nothing(operations: str) -> None:
    view = View({b"k": Found(b"a", 1)})
    assert isinstance(admitted(f"BITFIELD k{operations}").run(view), list) and view.written == {}


def test_a_value_grows_only_to_the_limit() -> None:
    view = View({b"k": Found(None, 0)})
    assert str(admitted(f"BITFIELD k SET u8 0 1 SET u8 #{VALUE_BYTES_MAX} 1").run(view)) == TOO_LONG
    assert view.written == {}
    assert admitted(f"BITFIELD k SET u8 #{VALUE_BYTES_MAX - 1} 1 GET i64 4294967295").run(view) == [0, 0]
    assert view.get(b"k") == bytes(VALUE_BYTES_MAX - 1) + b"\1"


def test_a_long_command_runs_in_a_worker() -> None:
    count = LONG_ARGUMENTS_MIN // 3
    write, read = "BITFIELD k" + " INCRBY u16 0 1" * count, "BITFIELD_RO k" + " GET u16 0" * count
    assert admitted(write).needs_worker and admitted(read).needs_worker
    assert not admitted("BITFIELD k INCRBY u16 0 1").needs_worker

    async def script(rig: RedisRig) -> None:
        rig.remote.is_serving = True
        assert await rig.call(write) == [list(range(1, count + 1))]
        assert (await rig.call("MULTI", write, read, "EXEC"))[-1][1] == [2 * count] * count

    on_a_leader(script)
