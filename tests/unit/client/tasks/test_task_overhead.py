"""An ordinary job does not pay for the features that its task does not use."""

import gc
import sys
from types import SimpleNamespace

from timeball.client import Workflow, current_execution, task
from timeball.client.hooks import enqueue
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
