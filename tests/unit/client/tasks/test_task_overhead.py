"""An ordinary job does not pay for the features that its task does not use."""

from __future__ import annotations

import gc
import sys
from types import SimpleNamespace

from timeball.client import task


def test_ordinary_job_adds_no_call_between_its_handler_and_the_task_function():
    @task
    def double(n: int) -> int:
        return 2 * n

    handler, calls = double.handling.function, []
    payload = {"task": "double", "args": {"n": 2}}
    context = SimpleNamespace(payload=payload, delivery=SimpleNamespace(payload=payload))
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
    assert calls == ["handle", "double"]
