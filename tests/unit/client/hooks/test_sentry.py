"""The Sentry integration, with the real SDK and a transport that keeps the events."""

import asyncio
import json
import logging
from datetime import timedelta

import pytest
import sentry_sdk
import sentry_sdk.logger
import sentry_sdk.metrics
from sentry_sdk.integrations.dedupe import DedupeIntegration
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.scope import global_event_processors
from sentry_sdk.transport import Transport

from support.tasks import hooked
from support.tasks import sensitive as pay
from timeball.client import Retry, Worker, current_execution, task
from timeball.client.handlers.run_hooks import OBSERVERS
from timeball.client.hooks.enqueue import PROPAGATORS
from timeball.client.sentry import TimeballIntegration
from timeball.client.testing import VirtualCluster

CARD = "4242" * 4
TRACE = "ab" * 16
ONCE = Retry(max_attempts=1)
slow = pytest.mark.slow
NO_FRAME_DATA = {"data_collection": {"stack_frame_variables": False, "frame_context_lines": 0}}


class Events(Transport):
    """Delivers events only when it is flushed, as a process that ends would need."""

    def __init__(self):
        super().__init__()
        self.queued, self.sent, self.items = [], [], []

    def capture_envelope(self, envelope):
        self.queued += filter(None, [envelope.get_event()])
        self.items += [(item.type, item.get_bytes().decode()) for item in envelope.items]

    def flush(self, timeout, callback=None):
        self.sent = list(self.queued)


def init(sdk=None, **options):
    sentry_sdk.init(
        dsn="http://key@127.0.0.1/1",
        transport=(events := Events()),
        default_integrations=False,  # they would patch this process for all later tests
        integrations=[
            TimeballIntegration(**options),
            LoggingIntegration(event_level=logging.ERROR),
            DedupeIntegration(),
        ],
        **(sdk or {}),
    )
    return events


@pytest.fixture
async def cluster(monkeypatch):
    """Also undoes what the integrations do to this process."""
    monkeypatch.setattr(logging.Logger, "callHandlers", logging.Logger.callHandlers)
    for name in ("_processed_integrations", "_installed_integrations"):
        monkeypatch.setattr(sentry_sdk.integrations, name, set())
    saved = [(one, list(one)) for one in (PROPAGATORS, OBSERVERS, global_event_processors)]
    async with VirtualCluster(patience_s=60) as cluster:
        yield cluster
    for registry, content in saved:
        registry[:] = content
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


async def run(client, one, *args, **worker_options):
    async with Worker(client, tasks=[one], **worker_options):
        with sentry_sdk.isolation_scope():
            sentry_sdk.continue_trace({"sentry-trace": f"{TRACE}-{'1' * 16}"})
            job = await one.submit(client, *args)
        return await client.wait(job.execution_id)


def exception_of(event):
    value = event["exception"]["values"][-1]
    frames = value.get("stacktrace", {}).get("frames", [{}])
    return value["type"], [frame.get("function") for frame in frames]


@pytest.mark.parametrize(
    "one",
    [hooked.in_loop, hooked.in_thread, pytest.param(hooked.in_process, marks=slow)],
    ids=lambda one: one.__qualname__,
)
async def test_a_final_failure_gives_one_event_and_a_retry_none(cluster, one):
    events = init()
    view = await run(cluster.client(), one, "decline", CARD)
    [event] = events.sent
    kind, functions = exception_of(event)
    assert (len(view.attempts), kind, functions[-2:]) == (2, "Declined", [one.__qualname__, "_act"])
    assert event["tags"] == {
        "timeball.task": one.name,
        "timeball.queue": "default",
        "timeball.execution_id": view.execution_id,
        "bank": "first",
    }
    assert event["contexts"]["trace"]["trace_id"] == TRACE
    assert event["contexts"]["timeball"]["attempt"] == 2
    assert CARD not in json.dumps(event)
    assert "bank" not in sentry_sdk.get_isolation_scope()._tags


async def test_arguments_are_sent_on_request_except_sensitive_ones(cluster):
    events, client = init(send_arguments=True), cluster.client()
    call = {"task": hooked.in_loop.name, "args": {"action": "decline", "card": CARD}}
    async with Worker(client, tasks=[hooked.in_loop]):
        for payload in (call, {**call, "sensitive": ["card"]}):
            await client.wait((await client.create(payload=payload, retry=ONCE)).execution_id)
    plain, sensitive = events.sent
    assert plain["contexts"]["timeball"]["arguments"] == call["args"]
    assert sensitive["contexts"]["timeball"]["arguments"]["action"] == "decline"
    assert CARD not in json.dumps(sensitive)


@pytest.mark.parametrize("failing", [pay.in_loop, pytest.param(pay.in_process, marks=slow)])
async def test_events_mask_sensitive_values_in_messages_and_breadcrumbs(cluster, failing):
    events, client = init(send_arguments=True), cluster.client()
    async with Worker(client, tasks=[failing]):
        await client.wait((await failing.submit(client, 7, CARD)).execution_id)
    assert events.sent[-1]["exception"]["values"][-1]["value"].startswith("'***' and pin")
    assert events.sent[0]["logentry"]["message"] == "lookup failed"
    assert CARD not in json.dumps(events.sent)


@pytest.mark.parametrize("one", [hooked.in_thread, pytest.param(hooked.in_process, marks=slow)])
@pytest.mark.parametrize("allowed", [True, False])
async def test_variables_and_source_are_sent_only_if_the_sdk_allows_it(cluster, one, allowed):
    events = init({} if allowed else NO_FRAME_DATA, send_arguments=True)
    await run(cluster.client(), one.with_options(retry=ONCE), "decline")
    [event] = events.sent
    frame = event["exception"]["values"][-1]["stacktrace"]["frames"][-1]
    assert ("vars" in frame, "context_line" in frame) == (allowed, allowed)


async def test_the_stack_of_a_message_has_no_variables_unless_arguments_are_sent(cluster):
    @task
    def announce(card: str) -> None:
        sentry_sdk.capture_message("charged")

    events = init({"attach_stacktrace": True})
    await run(cluster.client(), announce, CARD)
    assert events.sent[0]["threads"]["values"][0]["stacktrace"]["frames"]
    assert CARD not in json.dumps(events.sent)


async def test_logs_metrics_and_spans_mask_sensitive_values(cluster):
    log, seen = logging.getLogger("test_sentry.charges"), []
    log.setLevel(logging.INFO)
    log.propagate = False  # so that no log handler masks the record first

    @task(sensitive=["card"])
    def charge(card: str) -> None:
        log.info("charging %s", card)
        sentry_sdk.logger.info("charged {card}", card=card)
        sentry_sdk.metrics.count("charges", 1, attributes={"card": card})
        sentry_sdk.continue_trace({})
        with sentry_sdk.start_span(name="charge"), sentry_sdk.start_span(name=f"GET /cards/{card}"):
            pass

    def own_callback(item, _hint):
        seen.append(item["body"])
        return item

    options = {"before_send_log": own_callback, "traces_sample_rate": 1}
    events = init(options)
    await run(cluster.client(), charge, CARD)
    sentry_sdk.flush()
    assert CARD not in str(events.items)
    masked = {kind for kind, text in events.items if "***" in text}
    assert masked == {"log", "trace_metric", "span"}
    assert {"charging ***", "charged ***"} <= set(seen)


async def test_a_timeout_gives_an_event_with_the_handlers_stack(cluster):
    events = init()
    await run(cluster.client(), hooked.in_loop.with_options(timeout_ms=1_000), "hang")
    [event] = events.sent
    assert exception_of(event) == ("AttemptTimedOut", ["in_loop", "sleep"])
    assert event["contexts"]["trace"]["trace_id"] == TRACE


@slow
async def test_a_process_that_dies_gives_an_event(cluster):
    events = init()
    await run(cluster.client(), hooked.in_process.with_options(retry=ONCE), "crash")
    [event] = events.sent
    assert event["fingerprint"] == ["ProcessDied", hooked.in_process.name]
    assert event["contexts"]["trace"]["trace_id"] == TRACE


async def test_handlers_that_are_no_tasks_each_get_a_scope(cluster):
    events, client, both = init(), cluster.client(), asyncio.Barrier(2)

    async def handler(context):
        sentry_sdk.set_tag("job", context.payload)
        await both.wait()
        raise ValueError(context.payload)

    async with Worker(client, "default", handler):
        for job in [await client.create(payload=name, retry=ONCE) for name in "ab"]:
            await client.wait(job.execution_id)
    seen = {(one["tags"]["job"], one["exception"]["values"][0]["value"]) for one in events.sent}
    assert seen == {("a", "a"), ("b", "b")}


async def test_an_error_that_middleware_handles_gives_no_event_but_one_in_a_hook_does(cluster):
    async def forgive(context, call_next):
        with pytest.raises(hooked.Declined):
            await call_next(context)

    events, one = init(), task(hooked.in_loop.function)
    one.after_run(lambda _: 1 / 0)
    await run(cluster.client(), one, "decline", middleware=[forgive])
    assert [exception_of(event)[0] for event in events.sent] == ["ZeroDivisionError"]


async def test_a_suspension_gives_no_event_and_middleware_no_error(cluster):
    events, seen = init(), []

    async def watching(context, call_next):
        try:
            return await call_next(context)
        except Exception as error:  # what `trace_handler` records
            seen.append(error)
            raise

    @task(retry=ONCE)
    def pause() -> None:
        current_execution().sync.sleep("pause", timedelta(milliseconds=10))

    assert (await run(cluster.client(), pause, middleware=[watching])).state == "succeeded"
    assert events.sent == seen == []


@pytest.mark.parametrize("one", [hooked.in_loop, hooked.in_thread], ids=["async", "plain"])
async def test_an_event_has_the_variables_that_the_worker_then_frees(cluster, one):
    events = init(send_arguments=True)
    await run(cluster.client(), one, "decline", CARD)
    frame = events.sent[0]["exception"]["values"][-1]["stacktrace"]["frames"][-1]
    assert "decline" in str(frame["vars"])
