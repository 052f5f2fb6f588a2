"""Runs a node as an operating-system process, with the signals and exit statuses in `daemons/process/lifecycle.py`."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NoReturn

from raftkv import __version__
from raftkv.daemons.process.fatal import last_words
from raftkv.daemons.process.lifecycle import end, fill_standard_descriptors, handle_signals
from raftkv.daemons.process.logs import configure_logging, flush
from raftkv.daemons.process.service_manager import ServiceManager
from raftkv.daemons.server.access.exposure import with_exposed
from raftkv.node.children import Launch
from raftkv.node.front import listen_reason
from raftkv.node.init_process import fork_if_first
from raftkv.node.node import NodeDaemon
from raftkv.node.options import NodeOptions
from raftkv.protocol.addresses import format_address, parse_address
from raftkv.protocol.node_records import NODE_PORTS
from raftkv.protocol.transport.descriptors import raise_limit
from raftkv.protocol.transport.listening import listen
from raftkv.protocol.transport.lookup import look_up
from raftkv.protocol.transport.strangers import Strangers
from raftkv.storage.disk import OsDisk, Worker
from raftkv.storage.errors import DiskFailed, StorageError

if TYPE_CHECKING:
    from raftkv.node.metrics import NodeMetrics

log = logging.getLogger("raftkv.daemons.node")


def run_node(options: NodeOptions, launch: Launch, on_ready: Callable[[str], None]) -> NoReturn:
    """Run until a signal or a failure ends the process. `on_ready` is called in a thread, as in `run_daemon`."""
    fork_if_first()
    fill_standard_descriptors()
    configure_logging(options.shared.log_level, options.shared.log_format, {"role": "node"})
    raise_limit()
    try:
        asyncio.run(_serve(options, launch, on_ready))
    except StorageError as error:
        end(last_words(options.name, error))
    except Exception as error:
        log.error("%s: failed", options.name, exc_info=error)
        end(f"{options.name}: failed with {error!r}; this is a bug in raftkv")


async def _serve(options: NodeOptions, launch: Launch, on_ready: Callable[[str], None]) -> NoReturn:
    shared = await with_exposed(options.shared)
    options = replace(options, shared=shared)
    is_guarded = shared.tls is not None or shared.cluster_key is not None
    try:
        node = NodeDaemon(options, OsDisk(), launch, end, Strangers(time.thread_time) if is_guarded else None)
    except OSError as error:
        raise DiskFailed.of(error, shared.data_dir) from None
    metrics = None if shared.metrics_listen is None else await _serve_metrics(node, shared.metrics_listen)
    if node.file.is_unused:
        await _check_ports(options)
    try:
        await node.start()
    except OSError as error:
        if error.filename is not None:
            raise DiskFailed.of(error, shared.data_dir) from None
        end(f"{options.name}: can't listen on {shared.listen}: {listen_reason(error)}")
    stopping = handle_signals(options.name, partial(_kill_children, node))
    log.info("%s: raftkv %s, node ID %s, ports %s", options.name, __version__, node.file.id.hex(), options.ports)
    await node.introduce()
    Worker("ready").submit(on_ready, (f"raftkv {options.name} is ready",), lambda result, error: None)
    manager = ServiceManager(
        os.environ.get("NOTIFY_SOCKET", ""),
        lambda: "; ".join(node.problems()) or "ready",
        is_watched="WATCHDOG_USEC" in os.environ,
    )
    manager.tell("READY=1")
    if metrics is not None:
        metrics.transition = None
    await stopping.wait()
    if metrics is not None:
        metrics.transition = "it is stopping"
    manager.tell("STOPPING=1")
    await node.stop()
    log.info("%s: stopped", options.name)
    flush()
    os._exit(0)


async def _serve_metrics(node: NodeDaemon, address: str) -> NodeMetrics:
    from raftkv.node.metrics import NodeMetrics  # prometheus_client is slow to import

    metrics = NodeMetrics(node)
    try:
        await metrics.http.listen(*parse_address(address))
    except OSError as error:
        end(f"{node.options.name}: can't listen on {address}: {listen_reason(error)} (--metrics-listen)")
    return metrics


def _kill_children(node: NodeDaemon) -> None:
    for child in node.all_children:
        if child.process is not None:
            child.process.kill()


async def _check_ports(options: NodeOptions) -> None:
    """Before a node is first used, exit if another program has one of its ports. Later only one daemon would suffer."""
    host, first = parse_address(options.shared.listen)
    wanted = [(host, port, f"; a node needs the ports {options.ports}") for port in range(first, first + NODE_PORTS)]
    if options.shared.redis_listen is not None:
        wanted.append((*parse_address(options.shared.redis_listen), " (--redis-listen)"))
    resolved: dict[str, list[str]] = {}
    for host, port, remark in wanted:
        try:
            if host not in resolved:
                resolved[host] = await look_up(host)
            for each in resolved[host]:
                (await listen(asyncio.Protocol, each, port, backlog=1)).close()
        except OSError as error:
            end(f"{options.name}: can't listen on {format_address(host, port)}: {listen_reason(error)}{remark}")
