"""OpenTelemetry: baggage reaches every kind of handler, and spans follow the conventions."""

import asyncio
from contextlib import contextmanager

import pytest
from opentelemetry import baggage, context, trace

from support.otel_tasks import in_loop, in_process, in_thread
from support.tasks.errors import decline_in_process
from timeball.client import Client, InvalidRequest, Retry, SyncClient, Worker, otel
from timeball.client.testing import VirtualCluster

CREATED = {"status": "created", "job_id": "7", "execution_id": "7-1"}
COMPLETE = "/v1/executions/complete"


class Span(trace.NonRecordingSpan):
    def set_attribute(self, key, value) -> None:
        self.attributes[key] = value


@pytest.fixture
def spans(monkeypatch) -> list[Span]:
    """Records spans as an SDK would; the API alone records nothing."""
    started = []

    class Tracer:
        @contextmanager
        def start_as_current_span(self, name, *, kind, attributes, links=(), context=None):
            parent = trace.get_current_span(context).get_span_context()
            span = Span(trace.SpanContext(parent.trace_id or 77, len(started) + 1, False))
            vars(span).update(name=name, kind=kind, attributes=attributes, links=links)
            started.append(span)
            with trace.use_span(span):
                yield span

    monkeypatch.setattr(otel, "_tracer", Tracer())
    return started


@contextmanager
def tenant(name: str):
    token = context.attach(baggage.set_baggage("tenant", name))
    try:
        yield
    finally:
        context.detach(token)


@pytest.mark.parametrize("task", [in_loop, in_thread, in_process], ids=lambda task: task.name)
async def test_otel_baggage_and_span_reach_the_handler(kit, spans, task) -> None:
    async with kit.peers(1) as [peer], Client(peer.url, middleware=[otel.trace_create]) as client:
        peer.then("/v1/jobs", kit.Answer(201, CREATED))
        with tenant("acme"):
            await task.submit(client)
        payloads = (peer.seen[0].body["payload"], {"task": task.name})
        grants = (
            kit.granted(kit.delivery(n, payload=p, lease_ms=60_000)) for n, p in enumerate(payloads)
        )
        peer.then("/v1/claims", *grants)
        worker = Worker(client, tasks=[task], concurrency=1, middleware=[otel.trace_handler])
        async with worker, asyncio.timeout(60):
            await peer.until(lambda: sum(len(s.body["items"]) for s in peer.to(COMPLETE)) == 2)
    results = [item["result"] for seen in peer.to(COMPLETE) for item in seen.body["items"]]
    assert results == [["acme", 2], [None, 3]]
    send, process, untraced = spans
    assert (send.name, send.kind) == ("send default", trace.SpanKind.PRODUCER)
    assert (process.name, process.kind) == ("process default", trace.SpanKind.CONSUMER)
    for span, operation in ((send, "send"), (process, "process")):
        assert span.attributes["messaging.operation.name"] == operation
        assert span.attributes["messaging.operation.type"] == operation
        assert span.attributes["messaging.destination.name"] == "default"
        assert span.attributes["timeball.task"] == task.name
    assert [link.context.span_id for link in process.links] == [1]
    assert not untraced.links


def test_sync_client_emits_spans_for_batches_and_failures(kit, spans) -> None:
    with kit.serving() as peer, SyncClient(peer.url, middleware=[otel.trace_create]) as client:
        peer.then("/v1/jobs/batch", kit.Answer(200, {"results": [CREATED] * 2, "applied_index": 1}))
        peer.then("/v1/jobs", kit.Answer(400, kit.problem("invalid-request", 400)))
        with tenant("acme"):
            in_loop.submit_many(client, [(), ()])
        with pytest.raises(InvalidRequest):
            in_loop.submit(client)
    jobs = peer.seen[0].body["jobs"]
    assert [job["payload"]["headers"]["baggage"] for job in jobs] == ["tenant=acme"] * 2
    assert spans[0].attributes["messaging.batch.message_count"] == 2
    assert spans[1].attributes["error.type"] == "InvalidRequest"


@pytest.mark.slow
async def test_the_error_type_of_a_process_is_the_class_that_it_raised(spans) -> None:
    once = decline_in_process.with_options(retry=Retry(max_attempts=1))
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[once], middleware=[otel.trace_handler]):
            view = await client.wait((await once.submit(client)).execution_id)
    assert spans[0].attributes["error.type"] == view.attempts[0].error_type == "CardDeclined"
