"""A group's leader in virtual time, with a shardkv role, and commands for its only shard."""

import asyncio
import random
from itertools import count
from types import SimpleNamespace

import pytest

from raftkv.daemons.context import Context
from raftkv.daemons.failpoints import Failpoints
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.remote.controller_view import ControllerView
from raftkv.daemons.shardkv.role import ShardKvRole
from raftkv.daemons.tasks import Tasks
from raftkv.machines.collections import operations as op
from raftkv.machines.commands import keys
from raftkv.machines.commands.keys import EXTEND, REMOVE, SET_TTL, STORE, Operate, RunStep, WriteRun
from raftkv.machines.commands.transactions import TxnCommit, TxnPrepare, TxnVote
from raftkv.protocol.error_texts import is_out_of_space
from raftkv.protocol.parts import Part
from raftkv.protocol.requests.commands import WriteRequest
from tests.daemons.rig import CLIENT, Rig

MIB = 1 << 20
SEQS = count(1)


def write(kind, key, *fields):
    seq = next(SEQS)
    return kind(0, CLIENT, seq, seq, 1 << 50, key, *fields)


def operate(key, *operations):
    return write(Operate, key, op.encode_operations(list(operations)))


def commit(*items, reads=(), key=b"long"):
    writes = [(key, item) for item in items]
    return TxnCommit(next(SEQS).to_bytes(16), [Part(0, [(each, 1) for each in reads], writes)])


def run_of(action, value=b"", key=b"k"):
    return WriteRun([RunStep(0, key, None, action, value, 0, 0)] * 3)


def edit(*operations):
    return [op.encode_operations(list(operations)), bytes(16)]


def replacing(key, value):
    """Return a command of each kind that replaces the string `value` of a key, with as little as possible."""
    txid, parts = next(SEQS).to_bytes(16), [Part(0, [], [(key, None)])]
    return [
        write(keys.Put, key, b"", None),
        write(keys.PutExpiring, key, b"", None, 60_000, 0),
        write(keys.Overwrite, key, b"", None, None),
        write(keys.Cas, key, value, b""),
        keys.Set(0, key, b"", 0, 0),
        write(keys.Incr, key, 1),
        write(keys.IncrExpiring, key, 1, 60_000),
        write(keys.IncrCapped, key, 1, 0, 60_000),
        write(keys.Append, key, b"1"),
        write(keys.AppendIf, key, b"1", None),
        write(keys.ExpireIf, key, None, 60_000),
        write(keys.Delete, key),
        write(keys.DeleteIf, key, 1),
        write(keys.DeleteSlice, key, b"", None, 9),
        write(keys.Clear, key, b""),
        operate(key, [op.DELETE], [op.SET_ADD, b"m"]),
        *(run_of(action, b"", key) for action in (STORE, REMOVE, EXTEND, SET_TTL)),
        commit(None, key=key),
        TxnPrepare(txid, 9, 1, parts),
        TxnVote(txid, 9, 1, [0], parts),
    ]


class Leader:
    async def start(self, free_mib=10_000, *, voters=1, cluster_version=6):
        self.rig = rig = await (await Rig(voters, snapshot_bytes=1 << 30).start()).lead()
        self.machine = rig.replica.machine
        self.machine.set_cluster_version(cluster_version)
        rig.replica.applier.too_early = frozenset()
        await self.fill()
        self.free_mib = free_mib
        rig.store.free_bytes = lambda: self.free_mib * MIB
        supervision = SimpleNamespace() if voters == 1 else None
        options = DaemonOptions(
            "shardkv", 0, "rig:1", {0: "rig:1"}, "data", gid=1, controllers=("c:1",), supervision=supervision
        )
        tasks = Tasks(lambda name, error: pytest.fail(name))
        context = Context(options, rig.replica, ControllerView("rig"), tasks, random.Random(1), Failpoints())
        self.role = ShardKvRole(context, self.machine)
        self.role.role_changed("leader", 1)
        self.reserve = self.role.leader.reserve
        return self

    async def fill(self):
        """Write what the role finds when it starts."""

    def submit(self, command):
        if type(command) is keys.Retain and hasattr(self, "role"):
            client = SimpleNamespace(deliver=lambda done, result: done.set_result(result))
            done = asyncio.get_running_loop().create_future()
            self.role.handlers[WriteRequest].__self__._submit((client, done, command.encode(), command, 0.0))
            return done
        done = asyncio.get_running_loop().create_future()
        self.rig.replica.submit(command.encode(), lambda _, result: done.set_result(result), None)
        return done

    async def run(self, command):
        return await self.submit(command)

    async def refuses(self, command):
        return is_out_of_space(await self.run(command))

    async def leave_free(self, free_mib, wait_s=1.0):
        self.free_mib = free_mib
        await asyncio.sleep(wait_s)
