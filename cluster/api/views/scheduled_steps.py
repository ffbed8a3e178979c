"""Renders the stored steps of a recurring job in the form that a put takes."""

from __future__ import annotations

from typing import get_args

from timeball.client import messages
from timeball.cluster.api.encoding.payloads import EMPTY, render_value
from timeball.cluster.api.views.jobs import render_policy
from timeball.cluster.http.messages import Format
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.definitions import StoredWorkflow
from timeball.cluster.state.schema.workflows import decode_steps

_WHENS = get_args(messages.When)
_DEFAULT_RETRY = messages.NewStep().retry


def render_steps(workflow: StoredWorkflow, form: Format) -> dict[str, messages.NewStep]:
    """Render the steps, parents first. Putting them again changes nothing."""
    steps, rendered = decode_steps(workflow.steps), {}
    for step in steps:
        job, options = step.job, step.job.options or NO_OPTIONS
        rendered[step.name] = messages.NewStep(
            queue=job.queue,
            payload=None if job.payload == EMPTY else render_value(job.payload, form),
            schedule=messages.After(job.delay_ms) if job.delay_ms else None,
            priority=job.priority,
            partition_key=job.partition_key,
            retry=_DEFAULT_RETRY if job.retry is None else render_policy(job.retry),
            timeout_ms=job.timeout_ms or None,
            after=tuple(steps[parent].name for parent in step.after),
            when=_WHENS[step.when],
            concurrency_key=options.concurrency_key,
            requires=options.requires,
            tags=options.tags,
            expires_after_ms=options.expires_after_ms or None,
            cleanup_timeout_ms=options.cleanup_timeout_ms or None,
            hold_key=options.hold_key,
            task=options.task,
        )
    return rendered
