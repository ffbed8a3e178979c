"""An ordinary job does not pay for the features that its task does not use."""

import gc
import sys
import traceback
from types import SimpleNamespace

from timeball.client import App, SyncClient, Workflow, current_execution, task
from timeball.client.hooks import enqueue
from timeball.client.messages import JobCreated
from timeball.client.testing import ImmediateCluster


def test_arguments_and_result_of_an_ordinary_job_are_not_converted():
    @task
    def double(n: int) -> int:
        return 2 * n

    handler, calls = double.handling.function, []
    payload = {"task": "double", "args": {"n": 2}}
    delivery = SimpleNamespace(payload=payload, durable=None)
    context = SimpleNamespace(payload=payload, delivery=delivery)
    assert handler(context) == 4  # resolves the return annotation

    def record(frame, event, _):
        if event == "call" and not frame.f_code.co_name.startswith("<"):
            calls.append(frame.f_code.co_name)

    previous = sys.getprofile()
    gc.collect()  # so that no finalizer runs in between
    sys.setprofile(record)
    try:
        handler(context)
    finally:
        sys.setprofile(previous)
    assert [name for name in calls if name != "decode"] == ["_handle_simple", "double"]


def test_jobs_without_hooks_or_headers_are_not_prepared(monkeypatch):
    @task
    def child() -> None: ...

    @task
    def parent() -> None:
        child.enqueue()
        Workflow(child.step()).enqueue()
        current_execution().follow_up(child.step())

    monkeypatch.setattr(enqueue, "PROPAGATORS", [])
    monkeypatch.setattr(enqueue, "_Batch", None)
    with ImmediateCluster() as cluster:
        parent.enqueue()
        assert len(cluster.enqueued(child)) == 3


def test_job_with_a_hook_and_a_middleware_reaches_its_client_through_few_frames():
    seen = []

    async def middleware(job, call_next):
        seen.append(job.payload.headers["by"])
        return await call_next(job)

    class Tracing(SyncClient):
        def create(self, **_):
            seen.extend(frame.name for frame in traceback.extract_stack())
            return JobCreated("created", "7", "7-1")

    send = App("shop", create_middleware=[middleware]).task(lambda: None)
    send.before_enqueue(lambda job: job.headers.update(by="hook"))
    with Tracing("http://127.0.0.1:9") as client:
        assert send.submit(client).id == "7-1"
    between = seen[seen.index("submit") + 1 : -1]
    assert seen[0] == "hook"
    assert "middleware" in between
    assert len(between) <= 8, between
