"""Shows a job's arguments, with the sensitive ones masked unless the user asks for them."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, TypeVar

from msgspec.structs import replace

from timeball.client.api.client import Client
from timeball.client.cli import output
from timeball.client.cli.options import flag
from timeball.client.errors import NotFound, TimeballError
from timeball.client.headers import headers_in, is_call
from timeball.client.messages import ExecutionView, FoundExecution, JobView, ScheduleView
from timeball.client.sensitive import arguments_in, masked_payload

View = TypeVar("View", JobView, ScheduleView, FoundExecution)

show_sensitive_option = flag("--show-sensitive", "Show sensitive arguments instead of ***.")


def masked(view: View) -> View:
    """Mask a task's sensitive arguments. Older servers do not, and none does for a job by id."""
    if isinstance(view, ScheduleView):
        return replace(view, job=masked(view.job))
    if isinstance(view, JobView) and view.steps:
        steps = {
            name: {**step, "payload": _masked_call(step["payload"])} if "payload" in step else step
            for name, step in view.steps.items()
        }
        view = replace(view, steps=steps)
    return replace(view, payload=_masked_call(view.payload))


def _masked_call(payload: Any) -> Any:
    return masked_payload(payload) if is_call(payload) else payload


async def payload_of(client: Client, execution: ExecutionView, **read_options: Any) -> Any:
    """Return an execution's payload; None if its job is no longer retained."""
    try:
        job = await client.job(execution.job_id, **read_options)
    except NotFound:
        return None
    if job.version > 1:  # the execution may have run with an earlier payload
        with suppress(TimeballError):
            page = await client.search_page(text=execution.execution_id, job=job.job_id)
            for found in page.executions:
                is_other = masked_payload(found.payload) != masked_payload(job.payload)
                if found.execution_id == execution.execution_id and is_other:
                    return found.payload
    return job.payload


def describe_payload(payload: Any) -> list[tuple[str, object]]:
    """Return the rows for `output.key_values`: a task's arguments and headers, or the payload."""
    if not is_call(payload):
        return [("payload", None if payload is None else output.compact(payload))]
    headers = headers_in(payload)
    return [
        ("arguments", output.compact(arguments_in(payload))),
        ("headers", output.compact(headers) if headers else None),
    ]
