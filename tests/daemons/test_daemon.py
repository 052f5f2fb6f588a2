"""`Daemon.open` returns a whole daemon, and leaves nothing open if it fails."""

import ast
import asyncio
import inspect
import socket
import subprocess
import sys
from contextlib import closing

import pytest

from raftkv.daemons.daemon import Daemon
from raftkv.daemons.environment import Environment
from raftkv.daemons.options import DaemonOptions
from raftkv.redis.listener import RedisListener
from raftkv.storage.disk import OsDisk
from raftkv.storage.rocks.engine import RocksEngine
from tests.ports import free_port


def assigned_attributes():
    """Yield (method, object, attribute) for each attribute that the source of `Daemon` assigns or deletes."""
    for method in ast.parse(inspect.getsource(Daemon)).body[0].body:
        for node in ast.walk(method):
            if isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load):
                yield method.name, ast.unparse(node.value), node.attr


def test_daemon_assigns_no_field_of_another_object():
    assert {owner for _, owner, _ in assigned_attributes()} == {"self"}
    assert "setattr" not in inspect.getsource(Daemon)


def test_daemon_creates_no_attribute_after_its_construction():
    constructed = {name for method, _, name in assigned_attributes() if method == "__init__"}
    assert {name for _, _, name in assigned_attributes()} == constructed


def test_daemon_modules_do_not_import_the_gateway_or_the_node():
    code = (
        "import sys, raftkv.daemons.process.main, raftkv.cli.tools.daemons, raftkv.testing.host\n"
        "assert not {'raftkv.redis', 'raftkv.node'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_busy_redis_port_releases_the_store_and_the_native_port(tmp_path):
    address, redis_port = f"127.0.0.1:{free_port()}", free_port()
    redis = f"127.0.0.1:{redis_port}"
    options = DaemonOptions(
        "shardkv", 0, address, {0: address}, str(tmp_path / "data"), gid=1, controllers=(address,), redis_listen=redis
    )

    async def run():
        with closing(OsDisk()) as disk:
            environment = Environment(disk, RocksEngine, pytest.fail, make_gateway=RedisListener)
            with socket.create_server(("127.0.0.1", redis_port)), pytest.raises(OSError) as refused:
                await Daemon.open(options, environment)
            assert refused.value.filename == redis
            assert asyncio.all_tasks() == {asyncio.current_task()}
            await (await Daemon.open(options, environment)).abandon()

    asyncio.run(run())
