"""Writes the payloads of notifications.

An error message or output may quote an argument in any form. So both are left out for a job that
has sensitive arguments. A command is the exception, because `MAILTO` exists to mail its output: its
variables were masked in that when the worker reported it.
"""

from collections.abc import Sequence
from typing import Any
from urllib.parse import quote, urlencode

import msgspec
from msgspec.structs import replace

from timeball.client import messages
from timeball.client.messages import COMMAND_TASK, Notification, NotificationExample, clip
from timeball.cluster.config.settings import UI_PATH
from timeball.cluster.maintenance.log_time import format_duration
from timeball.cluster.search.arguments import arguments_of, marked, masked_payload, outline_of
from timeball.cluster.search.summaries import marked_payload, summarize
from timeball.cluster.services.node import Services
from timeball.cluster.state.indexes.workflows import shown_error
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Execution, Job
from timeball.cluster.state.model.run_facts import options_of, payload_of
from timeball.cluster.state.model.task_schedules import shown_name
from timeball.cluster.state.model.workflows import DEAD
from timeball.cluster.state.schema import notifications
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.durable import DEADLINE_ERROR
from timeball.cluster.state.schema.notifications import Example, Incident, NotificationRule
from timeball.cluster.wire.ids import encode_execution_id, encode_workflow_id
from timeball.cluster.wire.timestamps import render_timestamp

WITHHELD = "(not shown, because the job has sensitive arguments)"
_MAX_MESSAGE = 400
_MAX_OUTPUT_BYTES = 2_000
_MAX_PAYLOAD_BYTES = 60_000
_WORDS = {
    notifications.JOB_DIED: ("job died", "jobs died"),
    notifications.WORKFLOW_FAILED: ("workflow failed", "workflows failed"),
    notifications.SCHEDULE_OVERDUE: ("schedule is overdue", "schedules are overdue"),
    notifications.QUEUE_STUCK: ("queue is stuck", "queues are stuck"),
    notifications.CLUSTER_NEAR_LIMIT: ("cluster warning", "cluster warnings"),
}
_OVERDUE_WORDS = ("job missed its deadline", "jobs missed their deadlines")
_ALL_CLEAR = {
    notifications.JOB_DIED: "no job has died for {quiet}, after {total:,} in all",
    notifications.WORKFLOW_FAILED: "no workflow has failed for {quiet}, after {total:,} in all",
    notifications.SCHEDULE_OVERDUE: "no schedule is overdue any more",
    notifications.QUEUE_STUCK: "no queue is stuck any more",
    notifications.CLUSTER_NEAR_LIMIT: "no limit is near, and no node has a problem any more",
}
_SECTIONS = {
    notifications.JOB_DIED: "dead",
    notifications.WORKFLOW_FAILED: "workflows",
    notifications.SCHEDULE_OVERDUE: "schedules",
    notifications.QUEUE_STUCK: "queues",
    notifications.CLUSTER_NEAR_LIMIT: "cluster",
}
"""The section of the web UI for each kind of condition."""


def has_sensitive(state: StateMachine, queue: str, stored: bytes) -> bool:
    """Whether a stored payload has an argument that its job's errors may quote."""
    call = outline_of(stored)
    if isinstance(call, dict) and call.get("task") == COMMAND_TASK:
        return False
    # A task may declare an argument sensitive after the job was stored without that mark.
    payload = marked(state.declarations.tasks.sensitive, queue, stored)
    return masked_payload(payload) != payload


def latest_error(state: StateMachine, execution: Execution) -> tuple[str, str]:
    """Return the message, and the end of the output, of the latest attempt that has ended."""
    attempt = next((each for each in reversed(execution.attempts) if each.finished_ms), None)
    if execution.missed_deadline:
        return "it was cancelled, because it did not finish by its deadline", ""
    if attempt is None:
        return "", ""
    if has_sensitive(state, execution.job.queue, payload_of(execution)):
        return WITHHELD, ""
    output = attempt.output[-_MAX_OUTPUT_BYTES:].decode("utf-8", "ignore")
    cut = "…" if len(attempt.output) > _MAX_OUTPUT_BYTES else ""
    return _shortened(attempt.error.message if attempt.error else ""), cut + output


def rewritten_name(job: Job | None) -> str:
    """Return the name that a schedule's put gave, if the job's name does not show it."""
    if job is None or job.recurrence is None or shown_name(job) == job.recurrence.name:
        return ""
    return shown_name(job)


def _arguments(state: StateMachine, execution: Execution) -> str:
    """A crontab's job shows its command, and not its variables, which may be secrets."""
    payload = marked_payload(state, execution)
    args = arguments_of(payload) if options_of(execution).task == COMMAND_TASK else None
    command = args.get("command") if isinstance(args, dict) else None
    return _shortened(command) if isinstance(command, str) else summarize(payload)


def _missed_deadlines(examples: Sequence[NotificationExample]) -> bool:
    return {each.error_type for each in examples} == {DEADLINE_ERROR}


def _shortened(text: str) -> str:
    return clip(text, _MAX_MESSAGE)


class Composer:
    """Writes the next notification of a rule. Each method returns the payload of its job."""

    def __init__(self, services: Services, rule: NotificationRule) -> None:
        self._services = services
        self._rule = rule
        self._kind = rule.definition.condition.kind

    def events(self, incident: Incident) -> bytes:
        """Report the rule's unreported events, which `incident` includes."""
        rule = self._rule
        describe = self._death if self._kind == notifications.JOB_DIED else self._workflow
        examples = [describe(each) for each in rule.examples]
        more = "more " if incident.total > rule.count else ""
        title = self._title(rule.count, more, examples)
        query = {"state": "failed"} if self._kind == notifications.WORKFLOW_FAILED else {}
        # Only some events are kept as examples. A narrower link must not hide the others.
        if sum(each.count for each in examples) == rule.count and not query:
            for field in ("queue", "task"):
                values = {getattr(each, field) for each in examples}
                if len(values) == 1 and all(values):
                    query[field] = values.pop()
        section = _SECTIONS[self._kind]
        if _missed_deadlines(examples):  # those are no dead letters
            section = "executions"
            query["state"] = "cancelled"
        url = self._url(f"{section}?{urlencode(query)}" if query else section)
        return self._payload(
            status="firing",
            title=title,
            incident=incident,
            count=rule.count,
            examples=examples,
            url=url,
        )

    def subjects(
        self, incident: Incident, found: Sequence[NotificationExample], cleared: Sequence[str]
    ) -> bytes:
        """Report the schedules, queues or limits that are affected now, and those that were."""
        section = _SECTIONS[self._kind]
        examples = [
            replace(each, url=self._url(section, each.id or each.queue))
            for each in found[: notifications.MAX_EXAMPLES]
        ]
        title = self._title(incident.total, "", examples)
        return self._payload(
            status="firing",
            title=title,
            incident=incident,
            count=incident.total,
            examples=examples,
            cleared=cleared,
        )

    def cleared(self, incident: Incident) -> bytes:
        quiet = format_duration(self._services.now_ms() - self._rule.event_ms)
        title = f"Cleared: {_ALL_CLEAR[self._kind].format(quiet=quiet, total=incident.total)}"
        return self._payload("cleared", title, incident, cleared=incident.subjects)

    def test(self) -> bytes:
        title = f"Test of the notification rule {self._rule.definition.name}"
        return self._payload("test", title, Incident(self._services.now_ms(), 0, 0))

    def _title(self, count: int, more: str, examples: Sequence[NotificationExample]) -> str:
        names = list(dict.fromkeys(each.given_name or each.name for each in examples))
        is_partial = len(names) > 3 or sum(each.count for each in examples) < count
        singular, plural = _OVERDUE_WORDS if _missed_deadlines(examples) else _WORDS[self._kind]
        title = f"{count:,} {more}{singular if count == 1 else plural}"
        if names:
            title += f": {', '.join(names[:3])}"
            if is_partial:
                title += ", …"
        return title

    def _death(self, example: Example) -> NotificationExample:
        execution_id = encode_execution_id(str(example.id), example.nominal_ms)
        view = NotificationExample(
            name=example.name or f"a job in queue {example.queue}",
            id=execution_id,
            queue=example.queue,
            error_type=example.error_type,
            count=example.count,
            url=self._url("executions", execution_id),
            given_name=rewritten_name(self._services.state.job(example.id)),
        )
        state = self._services.state
        execution = state.execution(example.id, example.nominal_ms)
        if execution is None:  # purged, or only in the archive
            return view
        message, output = latest_error(state, execution)
        return replace(
            view,
            task=options_of(execution).task,
            arguments=_arguments(state, execution),
            message=message,
            output=output if self._rule.definition.include_output else "",
        )

    def _workflow(self, example: Example) -> NotificationExample:
        workflow_id = encode_workflow_id(example.id)
        view = NotificationExample(
            name=example.name or workflow_id,
            id=workflow_id,
            count=example.count,
            url=self._url("workflows", workflow_id),
        )
        workflow = self._services.state.workflows.get(example.id)
        for subgraph in workflow.subgraphs.values() if workflow else ():
            place = subgraph.states.find(DEAD)
            if place < 0:
                continue
            if end := subgraph.ends[place]:
                job = subgraph.graph.steps[place].job
                error_type, _, message = (shown_error(end) or end.reason).partition(": ")
                # A step may also receive what an earlier one was given.
                jobs = [step.job for step in subgraph.graph.steps]
                if any(has_sensitive(self._services.state, x.queue, x.payload) for x in jobs):
                    # Without a colon, `partition` has put the whole text into the type.
                    error_type = error_type if message else ""
                    message = WITHHELD
                return replace(
                    view,
                    queue=job.queue,
                    task=(job.options or NO_OPTIONS).task,
                    error_type=_shortened(error_type),
                    message=_shortened(f"step {subgraph.name_of(place)}: {message}"),
                )
        return view

    def _url(self, section: str, name: str = "") -> str:
        given = self._rule.definition.ui_url
        me = self._services.me
        if me.directory_url and not given:  # its web UI has no lasting address
            return ""
        base = given or me.http_url + UI_PATH
        return f"{base.rstrip('/')}/#/{section}{name and '/'}{quote(name, safe='')}"

    def _payload(
        self,
        status: messages.NotificationStatus,
        title: str,
        incident: Incident,
        count: int = 0,
        examples: Sequence[NotificationExample] = (),
        cleared: Sequence[str] = (),
        url: str = "",
    ) -> bytes:
        services = self._services
        definition = self._rule.definition
        notification = Notification(
            id=f"{definition.name}.{status}.{services.applied_index}.{services.now_ms()}",
            rule=definition.name,
            cluster=services.settings.name,
            condition=self._kind,
            status=status,
            title=title,
            count=count,
            total=incident.total,
            since=render_timestamp(incident.since_ms),
            examples=tuple(examples),
            cleared=tuple(cleared),
            url=url or self._url(_SECTIONS[self._kind]),
        )
        task = (definition.job.options or NO_OPTIONS).task
        args: dict[str, Any] = msgspec.msgpack.decode(definition.job.payload)
        # The jobs that the task enqueues inherit this header, and their deaths notify nobody.
        # Otherwise a broken receiver would cause notifications without end.
        headers = {notifications.NOTIFICATION_HEADER: definition.name}
        while True:
            args["notification"] = notification
            call = {"task": task, "args": args, "headers": headers}
            payload = msgspec.msgpack.encode(call if task else args)
            if len(payload) <= _MAX_PAYLOAD_BYTES or not notification.examples:
                return payload
            notification = replace(notification, examples=notification.examples[:-1])
