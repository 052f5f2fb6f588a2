"""OpenTelemetry spans for the SDK's calls, by the semantic conventions for database client spans.

This module is imported only if `is_tracing()`. A span never has a value, nor an error's message, which may quote one.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from typing import Protocol

from opentelemetry import context, trace
from opentelemetry.trace import Span

from raftkv import __version__
from raftkv.client.rpc.calls import report
from raftkv.protocol.addresses import split_address
from raftkv.protocol.errors import RaftKVError, show
from raftkv.protocol.runtime.signal_errors import reraise_signal_error

SCHEMA_URL = "https://opentelemetry.io/schemas/1.33.0"
"""The version in which the conventions for databases became stable."""

_INSIDE_CALL = context.create_key("inside a raftkv call")
"""Set while a traced call runs. The calls that implement it, and its background tasks, get no spans of their own."""
_SKIPPING_KEYS = (_INSIDE_CALL, "suppress_instrumentation", getattr(context, "_SUPPRESS_INSTRUMENTATION_KEY", ""))
"""The SDK sets the private key around its exporters. `suppress_instrumentation()` sets the plain name as well."""


def _pass_time_limits(record: logging.LogRecord) -> bool:
    """OpenTelemetry logs and discards any exception while it detaches a context or runs a span processor."""
    if record.exc_info:
        reraise_signal_error()
    return True


for _name in ("opentelemetry.context", "opentelemetry.sdk.trace", "opentelemetry.sdk.trace.export"):
    logging.getLogger(_name).addFilter(_pass_time_limits)


class Client(Protocol):
    """The part of a `Cluster` that spans describe."""

    addresses: tuple[str, ...]
    traces_keys: bool


@lru_cache(maxsize=1)
def _tracer(provider: trace.TracerProvider) -> trace.Tracer:
    return provider.get_tracer("raftkv", __version__, SCHEMA_URL)


def _is_disabled() -> bool:
    """Whether the environment turns our spans off. The variables are parsed as OpenTelemetry parses them."""
    names = {name.strip() for name in os.environ.get("OTEL_PYTHON_DISABLED_INSTRUMENTATIONS", "").split(",")}
    return "raftkv" in names or "*" in names or os.environ.get("OTEL_SDK_DISABLED", "").strip().lower() == "true"


def start(
    client: Client, name: str, key: bytes | None = None, keys: int = 0, parent: Span | None = None
) -> Span | None:
    """Start a call's span; None inside another call or if turned off. `key` may be a prefix, `keys` a batch's size."""
    if any(map(context.get_value, _SKIPPING_KEYS)) or _is_disabled():
        return None
    host, port = split_address(client.addresses[0])
    attributes: dict[str, str | int] = {
        "db.system.name": "raftkv",
        "db.operation.name": name,
        "server.address": host,
        "server.port": port,
    }
    if keys > 1:
        attributes["db.operation.batch.size"] = keys
    if key is not None and client.traces_keys:
        attributes["db.query.text"] = f"{name} {show(key)}"
    inside = None if parent is None else trace.set_span_in_context(parent)
    return _tracer(trace.get_tracer_provider()).start_span(name, inside, trace.SpanKind.CLIENT, attributes)


def end(span: Span, error: BaseException | None) -> None:
    """End a span. As elsewhere in OpenTelemetry, a cancellation is not an error."""
    if isinstance(error, Exception):
        span.set_attribute("error.type", type(error).__name__)
        if isinstance(error, RaftKVError) and error.code is not None:
            span.set_attribute("db.response.status_code", str(error.code))
        span.set_status(trace.StatusCode.ERROR)
    report(partial(span.end, time.time_ns()))


@contextmanager
def ending(span: Span | None) -> Iterator[None]:
    """End the span with the block. It doesn't become the current span, so the block may yield."""
    error = None
    try:
        yield
    except BaseException as raised:
        error = raised
        raise
    finally:
        if span is not None:
            end(span, error)
        del error  # its traceback refers to this frame


@contextmanager
def current(span: Span | None, *, nests: bool = False) -> Iterator[None]:
    """Make the span current in the block, and then end it. With `nests`, the calls in the block are traced too."""
    if span is None:
        yield
        return
    token = context.attach(context.set_value(_INSIDE_CALL, not nests, trace.set_span_in_context(span)))
    try:
        with ending(span):
            yield
    finally:
        context.detach(token)
