"""Runs a daemon as an operating-system process: event loop, signals, exit status.

In a graceful shutdown (`lifecycle.py`) the daemon transfers leadership and finishes in-flight requests. On a disk
failure the process exits immediately, with one line on stderr.

The process exits even if shutdown fails: `os._exit` waits neither for threads nor for a stalled disk.
"""

from __future__ import annotations

import asyncio
import logging
import os
import platform
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

from raftkv import __version__
from raftkv.daemons.daemon import Daemon
from raftkv.daemons.environment import Environment, Variant
from raftkv.daemons.failpoints import from_environment
from raftkv.daemons.gateway import GatewayFactory
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.process import garbage, stalls
from raftkv.daemons.process.fatal import ForGood, last_words
from raftkv.daemons.process.lifecycle import before_end, end, fill_standard_descriptors, handle_signals
from raftkv.daemons.process.logs import configure_logging, flush, open_audit_log
from raftkv.daemons.process.service_manager import ServiceManager
from raftkv.daemons.process.supervised import NodePipes
from raftkv.daemons.server.access import audit_file
from raftkv.daemons.server.access.exposure import with_exposed
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.protocol.transport.descriptors import raise_limit
from raftkv.protocol.transport.strangers import Strangers
from raftkv.raft import core
from raftkv.raft.errors import SafetyViolation
from raftkv.storage.disk import OsDisk, Worker
from raftkv.storage.errors import StorageError
from raftkv.storage.rocks.engine import RocksEngine

if TYPE_CHECKING:
    from raftkv.daemons.monitoring.metrics.collector import MetricsServer
    from raftkv.daemons.monitoring.metrics.meters import Meters

log = logging.getLogger("raftkv.daemons.process")

STOP_S_MAX = 12.0
"""How long a stop may take. Then the process ends at once, because a disk that hangs would keep it forever."""


def run_daemon(options: DaemonOptions, on_ready: Callable[[str], None], make_gateway: GatewayFactory) -> int:
    """Run until a signal or a failure ends the process.

    `on_ready` gets a line that says that the daemon is ready. It is called in a thread of its own, because it may write
    to a pipe that nobody reads. `make_gateway` is called only with `--redis-listen`.
    """
    fill_standard_descriptors()
    pipes = None if options.supervision is None else NodePipes()
    if pipes is not None:
        before_end.append(pipes.tell_end)
    who = {"role": options.role, "gid": options.gid, "replica": options.replica}
    configure_logging(options.log_level, options.log_format, who)
    if options.audit_log is not None:
        try:
            open_audit_log(options.audit_log, options.name)
        except OSError as error:
            end(ForGood(f"{options.name}: can't open {audit_file.problem(options.audit_log, error)}"))
    raise_limit()
    garbage.collect_rarely()
    return _runner(_main(options, on_ready, make_gateway, pipes))


def _runner(main: object) -> int:
    try:
        import uvloop
    except ImportError:
        return asyncio.run(main)  # type: ignore[arg-type]
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(main)  # type: ignore[arg-type]


def _kind_of_code() -> str:
    """Return whether this installation was compiled (`setup.py`) or is interpreted."""
    return "interpreted" if str(core.__file__).endswith(".py") else "compiled"


async def _main(
    options: DaemonOptions, on_ready: Callable[[str], None], make_gateway: GatewayFactory, pipes: NodePipes | None
) -> int:
    options = replace(await with_exposed(options), code=_kind_of_code())
    try:
        await _serve(options, on_ready, make_gateway, pipes)
    except StorageError as error:
        end(last_words(options.name, error))
    except Exception as error:
        log.error("%s: failed", options.name, exc_info=error)
        end(f"{options.name}: failed with {error!r}; this is a bug in raftkv")


async def _serve(
    options: DaemonOptions, on_ready: Callable[[str], None], make_gateway: GatewayFactory, pipes: NodePipes | None
) -> NoReturn:
    """Start the daemon, say that it is ready, and stop it after a signal."""
    try:
        failpoints = from_environment(lambda text: end(f"{options.name}: {text}"))
    except ValueError as error:
        end(str(error))
    meters: Meters | None = None
    if options.metrics_listen is not None:
        from raftkv.daemons.monitoring.metrics.meters import Meters

        meters = Meters(time.perf_counter)
    disk = OsDisk() if meters is None else meters.disk
    environment = Environment(
        disk,
        partial(RocksEngine if meters is None else meters.engine.engine, cache_bytes=options.cache_bytes),
        end,
        pid=os.getpid(),
        make_gateway=make_gateway,
        make_client=ClientConnection if meters is None else meters.requests.client,
        open_read_only=partial(RocksEngine, read_only=True),
        clock=time.perf_counter,
        strangers=None if options.tls is None and options.cluster_key is None else Strangers(time.thread_time),
    )
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(partial(_unexpected, options.name, None))
    metrics: MetricsServer | None = None
    if meters is not None and options.metrics_listen is not None:
        from raftkv.daemons.monitoring.metrics.collector import MetricsServer

        metrics = MetricsServer(options, meters)
        try:
            await metrics.listen(options.metrics_listen)
        except OSError as error:
            _cant_listen(options.name, f"{options.metrics_listen} for metrics", error)

    def watch(daemon: Daemon) -> None:
        loop.set_exception_handler(partial(_unexpected, options.name, daemon))
        if metrics is not None:
            metrics.watch(daemon)

    try:
        daemon = await Daemon.open(options, environment, Variant(failpoints=failpoints), on_built=watch)
    except StorageError:
        raise
    except OSError as error:
        is_redis = error.filename is not None and error.filename == options.redis_listen
        where = f"{options.redis_listen} for Redis clients" if is_redis else options.listen
        _cant_listen(options.name, where, error)
    log.info("%s: raftkv %s, %s, Python %s", options.name, __version__, options.code, platform.python_version())
    stopping = handle_signals(options.name)  # until here a signal ends the process at once: there is nothing to finish
    await daemon.introduce()
    garbage.keep_what_is_there()
    garbage.GrowthWatch().start()
    stalls.watch(options.name)
    if pipes is None:
        Worker("ready").submit(on_ready, (f"raftkv {options.name} is ready on {options.listen}",), _said)
    else:
        pipes.attach(daemon, stopping)
    manager = ServiceManager(os.environ.get("NOTIFY_SOCKET", ""), partial(_status, daemon))
    manager.tell("READY=1")
    await stopping.wait()
    manager.tell("STOPPING=1")
    Worker("deadline").submit(_end_later, (options.name,), _said)
    await daemon.stop()
    if metrics is not None:
        metrics.close()
    log.info("%s: stopped", options.name)
    disk.close()
    flush()
    os._exit(0)


def _status(daemon: Daemon) -> str:
    """Return the one-line status for systemd: the first failing readiness check, or "ready" if all pass."""
    return next((problem for _, problem in daemon.readiness() if problem is not None), "ready")


def _said(result: Any, error: Exception | None) -> None:
    """Do nothing: the callback of a thread whose result nobody waits for."""


def _end_later(name: str) -> None:
    time.sleep(STOP_S_MAX)
    end(f"{name}: shutdown timed out after {STOP_S_MAX:g} s; exiting immediately; no acknowledged write is lost")


def _cant_listen(name: str, where: str, error: OSError) -> NoReturn:
    end(f"{name}: can't listen on {where}: {error.strerror or error}")


def _unexpected(name: str, daemon: Daemon | None, loop: asyncio.AbstractEventLoop, context: dict[str, object]) -> None:
    """Handle an exception in a callback. `daemon` is None until its store is open.

    An OSError comes from the network, and is only logged. Any other exception ends the process: state may be half
    changed, and nothing may go on from it.
    """
    error = context.get("exception")
    if isinstance(error, StorageError) and daemon is not None:
        daemon.storage_failed(error)
    if isinstance(error, StorageError | SafetyViolation):
        end(last_words(name, error))
    if isinstance(error, OSError) and str(context.get("message")).startswith("Future exception was never"):
        # uvloop goes on looking up a host's name after the dial has timed out. The dial has reported its error itself.
        log.debug("%s: %s", name, error)
    elif isinstance(error, BaseException):
        log.error("%s: %s", name, context.get("message"), exc_info=error)
    if isinstance(error, Exception) and not isinstance(error, OSError):
        end(f"{name}: failed with {error!r}; this is a bug in raftkv")
