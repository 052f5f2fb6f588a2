"""The SDK's OpenTelemetry spans, as the in-memory exporter receives them."""

import asyncio
import threading
from contextlib import contextmanager, suppress

import pytest
from opentelemetry import context, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.semconv.attributes import db_attributes, error_attributes, server_attributes
from opentelemetry.util._once import Once

import raftkv
from raftkv.client.rpc.cluster import is_tracing
from tests.client.clients import blocking, kv  # noqa: F401
from tests.client.fakes import drop
from tests.client.interrupts import TimeLimit, raise_time_limit
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("raftkv_cluster")]
# ruff: noqa: F811


class Spans(InMemorySpanExporter):
    def __init__(self):
        super().__init__()
        self.threads = set()

    def export(self, spans):
        self.threads.add(threading.get_ident())
        return super().export(spans)

    def tree(self):
        """Return the spans as text, such as "a(b c!Error)", and forget them."""
        spans = sorted(self.get_finished_spans(), key=lambda span: span.start_time)
        self.clear()

        def children(parent):
            texts = []
            for span in spans:
                if (span.parent and span.parent.span_id) == parent:
                    error = span.attributes.get(error_attributes.ERROR_TYPE)
                    assert (span.status.status_code is trace.StatusCode.ERROR) == bool(error)
                    inner = children(span.context.span_id)
                    texts.append(span.name + (f"!{error}" if error else "") + (f"({inner})" if inner else ""))
            return " ".join(texts)

        assert {span.parent.span_id for span in spans if span.parent} <= {span.context.span_id for span in spans}
        return children(None)


@pytest.fixture
def spans(monkeypatch, caplog):
    """Sets the global tracer provider. A test that names `kv` first has created its client before."""
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", None)
    monkeypatch.setattr(trace, "_TRACER_PROVIDER_SET_ONCE", Once())
    assert not is_tracing()
    exporter, provider = Spans(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    yield exporter
    assert exporter.threads == {threading.get_ident()}
    assert not caplog.get_records("call"), "OpenTelemetry logs misuse, such as a span that ends twice"


def application_span(name):
    return trace.get_tracer("test").start_as_current_span(name)


def test_each_call_is_one_span_without_keys_or_values(kv, spans, raftkv_cluster):
    key = "s3cret"
    calls = {
        "ping": (), "put": (key, "1"), "get": (key,), "append": (key, "0"), "incr": (key,), "expire": (key, 1000),
        "cas": (key, "11", "s3cret"), "get_many": ([key, "b"],), "existing": ([key],), "scan": (key,), "ls": (key,),
        "count": (key,), "put_many": ({key: "s3cret", "b": "2"},), "commit_if": ({"c": 0}, {"c": "s3cret"}),
        "delete": (key,), "delete_prefix": (key,), "txn_status": (bytes(16),),
    }  # fmt: skip
    for name, arguments in calls.items():
        result = getattr(kv, name)(*arguments)
        if name in ("scan", "ls"):
            assert list(result)
    finished = spans.get_finished_spans()
    assert spans.tree() == " ".join(calls)
    host, port = raftkv_cluster.controllers[0].split(":")
    for span in finished:
        assert (span.kind, span.instrumentation_scope.name) == (trace.SpanKind.CLIENT, "raftkv")
        assert dict(span.attributes) == {
            db_attributes.DB_SYSTEM_NAME: "raftkv",
            db_attributes.DB_OPERATION_NAME: span.name,
            server_attributes.SERVER_ADDRESS: host,
            server_attributes.SERVER_PORT: int(port),
            **({db_attributes.DB_OPERATION_BATCH_SIZE: 2} if span.name.endswith("_many") else {}),
        }
        assert "s3cret" not in span.to_json()


def test_an_error_has_its_type_and_code_but_no_message(kv, spans):
    kv.put("k", "s3cret")
    with pytest.raises(raftkv.CasMismatch, match="s3cret"):
        kv.cas("k", "a", "b")
    span = spans.get_finished_spans()[-1]
    assert span.attributes[db_attributes.DB_RESPONSE_STATUS_CODE] == "12"
    assert "s3cret" not in span.to_json()
    assert spans.tree() == "put cas!CasMismatch"


def test_keys_on_request(raftkv_cluster, spans):
    with raftkv.connect(timeout_s=HANG_S, trace_keys=True) as kv:
        kv.with_timeout(HANG_S).put(b"k\xff", "s3cret")
        kv.count("user/")
    texts = [span.attributes[db_attributes.DB_QUERY_TEXT] for span in spans.get_finished_spans()]
    assert texts == ["put 'k\\xff'", "count 'user/'"]


@pytest.mark.usefixtures("path")
def test_blocking_transactions(blocking, spans):
    def body(txn):
        if txn.get("k") is None:
            blocking.put("k", "1")
        txn.put("k", "2")

    with application_span("request"):
        blocking.run_transaction(body)
    first, second = spans.tree().split(" put ")
    assert first == "request(run_transaction(transaction!Conflict(get commit!Conflict)"
    assert second in ("transaction(commit)))", "transaction(get commit)))")  # the queue's grant may have the value
    with suppress(KeyError), blocking.transaction() as txn:
        txn.lock("a")
        txn.get_many(["b", "c"])
        txn.count("k")
        raise KeyError("s3cret")
    blocking.transaction().begin().abort()
    assert spans.tree() == "transaction!KeyError(lock get_many scan) transaction"


def test_a_transactions_span_ends_however_it_fails(blocking, spans, served):
    served.cluster.everywhere(0, drop)
    with raftkv.connect(served.cluster.addresses, timeout_s=0.05) as unreachable, pytest.raises(raftkv.Timeout):
        unreachable.transaction().begin()
    txn = blocking.transaction().begin()
    txn.get("a")
    blocking.put_many((key, str(blocking.get(key))) for key in "a")
    with pytest.raises(raftkv.Conflict):
        txn.lock("a")
    with pytest.raises(raftkv.Unavailable), blocking.transaction():
        blocking.close()
    conflict = "transaction!Conflict(get lock!Conflict) get put_many"
    assert spans.tree() == f"transaction!Timeout {conflict} transaction!Unavailable"


def test_concurrent_tasks_have_their_own_parents(raftkv_cluster, spans):
    async def request(kv, name):
        with application_span(name):
            async with kv.transaction() as txn:
                await txn.incr(name)
            async for _ in kv.scan(name):
                await kv.get(name)

    async def run():
        async with raftkv.connect_async(timeout_s=HANG_S) as kv:
            await asyncio.gather(request(kv, "a"), request(kv, "b"))

    asyncio.run(run())
    assert spans.tree() == "a(transaction(get commit) scan get) b(transaction(get commit) scan get)"


def test_background_work_has_no_spans(blocking, spans):
    with blocking.lock("lock", ttl_s=3600), blocking.watch("k"), blocking.snapshot() as snap:
        snap.get("k")
    assert spans.tree() == "lock watch snapshot get release"
    with suppress(raftkv.LockLost), blocking.keep("k", "v", ttl_s=3) as kept:
        version = kept._kept._version
        wait_until(lambda: kept._kept._version > version or kept.lost.is_set())
    assert spans.tree() == "keep release"


def test_an_abandoned_scan_ends_without_an_error(blocking, spans):
    blocking.put_many({"a": "1", "b": "2"})
    for _ in blocking.scan():
        break
    assert spans.tree() == "put_many scan"


@contextmanager
def suppressed(key=context._SUPPRESS_INSTRUMENTATION_KEY):
    """What `suppress_instrumentation()` of the package opentelemetry-instrumentation does, for one of its two keys."""
    token = context.attach(context.set_value(key, True))
    try:
        yield
    finally:
        context.detach(token)


def make_every_kind_of_call():
    async def asynchronously():
        async with raftkv.connect_async(timeout_s=HANG_S) as kv, kv.watch("k"), kv.lock("lock", ttl_s=3600):
            await kv.run_transaction(lambda txn: txn.incr("k"))
            assert [pair async for pair in kv.scan("k")]

    with raftkv.connect(timeout_s=HANG_S) as kv, kv.watch("k"), kv.lock("lock", ttl_s=3600):
        kv.put("k", "1")
        kv.get("k")
        kv.run_transaction(lambda txn: txn.incr("k"))
        assert list(kv.scan("k"))
    asyncio.run(asynchronously())


@pytest.mark.parametrize(
    "key", [context._SUPPRESS_INSTRUMENTATION_KEY, "suppress_instrumentation"], ids=["private", "plain"]
)
def test_suppressed_calls_have_no_spans(raftkv_cluster, spans, key):
    with application_span("request"):
        with suppressed(key):
            make_every_kind_of_call()
        with raftkv.connect(timeout_s=HANG_S) as kv:
            kv.count("k")
    assert spans.tree() == "request(count)"


@pytest.mark.usefixtures("path")
def test_suppression_can_cover_part_of_a_transaction(blocking, spans):
    with blocking.transaction() as txn:
        with suppressed():
            txn.get("a")
        txn.put("a", "1")
    with suppressed():
        txn = blocking.transaction().begin()
    txn.incr("a")
    txn.commit()
    assert spans.tree() == "transaction(commit)"


def test_an_exporter_that_writes_to_raftkv_is_not_traced(blocking, spans):
    class Storing(InMemorySpanExporter):
        def export(self, spans):
            blocking.append("exported", f"{spans[0].name} ")

    trace.get_tracer_provider().add_span_processor(SimpleSpanProcessor(Storing()))
    with application_span("request"):
        blocking.count("k")
    assert spans.tree() == "request(count)"
    assert blocking.get("exported").text == "count request "


@pytest.mark.parametrize(
    ("variable", "value", "is_off"),
    [
        ("OTEL_PYTHON_DISABLED_INSTRUMENTATIONS", "redis, raftkv ,flask", True),
        ("OTEL_PYTHON_DISABLED_INSTRUMENTATIONS", "*", True),
        ("OTEL_PYTHON_DISABLED_INSTRUMENTATIONS", "redis,raftkv2", False),
        ("OTEL_SDK_DISABLED", " True", True),
        ("OTEL_SDK_DISABLED", "false", False),
    ],
)
def test_the_environment_turns_spans_off(raftkv_cluster, spans, monkeypatch, variable, value, is_off):
    monkeypatch.setenv(variable, value)
    with application_span("request"):
        make_every_kind_of_call()
    assert (spans.tree() == "request") == is_off


@pytest.mark.parametrize("step", ["export", "detach"])
def test_time_limit_inside_opentelemetry_reaches_the_caller(blocking, spans, monkeypatch, step):
    owner = spans if step == "export" else context._RUNTIME_CONTEXT
    real = getattr(owner, step)

    def interrupted(argument):
        real(argument)
        raise_time_limit()

    with monkeypatch.context() as patch, pytest.raises(TimeLimit):
        patch.setattr(owner, step, interrupted)
        blocking.get("k")
