"""Each figure in the tables of docs/reference/limits.md is that of the source."""

import re
from fractions import Fraction
from typing import get_args

import pytest
from msgspec import inspect

from support.building import ROOT
from timeball.client.durable.record import names
from timeball.client.handlers import context
from timeball.client.messages import base, durable, jobs, options, stored_values
from timeball.client.messages.queues import QueueDeclarations
from timeball.client.messages.schedule_list import ScheduleDeclaration
from timeball.cluster.api.encoding import payloads
from timeball.cluster.api.endpoints.durable.awaited import MAX_WAITERS
from timeball.cluster.api.endpoints.durable.streams import MAX_READERS
from timeball.cluster.api.parsing.tasks import MAX_TASKS_PER_QUEUE
from timeball.cluster.api.pipeline import forwarder
from timeball.cluster.api.writes import follow_ups, keyed_messages, scheduled_workflows
from timeball.cluster.config.schema import LimitsSection, Process
from timeball.cluster.dispatch import worker_registry
from timeball.cluster.dispatch.config import DispatchSettings
from timeball.cluster.http.server import MAX_CONNECTIONS
from timeball.cluster.runtime.resources import RESERVED_FILES, FilePlan
from timeball.cluster.state.features import app_versions
from timeball.cluster.state.indexes import memory
from timeball.cluster.state.schema import (
    bounds,
    bulk,
    declarations,
    named_limits,
    notifications,
    requests,
    streams,
    workflows,
)
from timeball.cluster.state.schema import durable as tables

UNITS = {"": 1, "KiB": 1024, "MiB": 1024**2, "GiB": 1024**3}
WORDS = {
    "five": 5,
    "a day": 86_400_000,
    "an eighth": Fraction(1, 8),
    "half": Fraction(1, 2),
    "three quarters": Fraction(3, 4),
}
FIGURE = re.compile(rf"\b(?:(\d+(?:[,./]\d+)*)(?: ([KMG]iB))?|({'|'.join(WORDS)}))\b")
NO_FIGURE = re.compile(r"\]\(.*?\)|\b(?:400|409|413|429|503)\b")
"""The targets of links, and HTTP statuses."""


def max_length(struct, field):
    return next(x.type.max_length for x in inspect.type_info(struct).fields if x.name == field)


def same(*constants):
    """Return the value of a limit that several layers enforce, or all values if they differ."""
    return constants[0] if len(set(constants)) == 1 else constants


LIMITS = LimitsSection()
FILES = FilePlan.of(1000)
ROWS = {
    "a job's payload, and its result": [
        same(base.MAX_PAYLOAD_BYTES, bounds.MAX_PAYLOAD_BYTES, bounds.MAX_RESULT_BYTES)
    ],
    "a larger value": [stored_values.MAX_STORED_BYTES, stored_values.MAX_LOADED_BYTES],
    "memory of the whole state": [memory.NEW_WORK_PCT],
    "jobs and bytes of one queue": [LIMITS.queue_share_pct],
    "pending executions": [LIMITS.max_pending],
    "queues that hold a job": [same(bounds.MAX_QUEUES, bounds.MAX_CONFIGURED_QUEUES)],
    "different `requires` sets": [bounds.MAX_REQUIREMENTS],
    "tags of a job": [
        same(options.MAX_TAGS, bounds.MAX_TAGS),
        same(options.MAX_TAG, bounds.MAX_TAG_CHARS),
    ],
    "debounce key": [
        max_length(jobs.Debounce, "key"),
        options.MAX_TAGS,
        get_args(jobs.ArgumentPath)[1].max_length,
    ],
    "output of an attempt": [
        same(base.MAX_ATTEMPT_OUTPUT, bounds.MAX_OUTPUT_BYTES),
        bounds.OUTPUTS_KEPT,
    ],
    "different tasks in one queue": [
        same(MAX_TASKS_PER_QUEUE, options.MAX_CLAIMED_TASKS),
        same(options.MAX_TASK_NAME, bounds.MAX_TASK_CHARS),
    ],
    "steps of a recurring job": [
        bounds.MAX_STORED_STEPS,
        scheduled_workflows.MAX_EDGES,
        bounds.MAX_STORED_STEPS_BYTES,
    ],
    "named limits": [named_limits.MAX_LIMITS],
    "idempotency keys": [LIMITS.idempotency_keys_held],
    "tags that a claim offers": [options.MAX_OFFERED],
    "open claims;": [DispatchSettings().max_waiting_claims],
    "open claims that one follower forwards": [
        forwarder.MAX_CLAIMS,
        RESERVED_FILES,
        Fraction(FILES.forwarded_claims + RESERVED_FILES, 1000),
    ],
    "listed workers": [
        worker_registry.CAPACITY // worker_registry._ENTRY_WEIGHT,
        worker_registry._ENTRY_WEIGHT,
    ],
    "workers with a `quiet`": [bounds.MAX_INSTRUCTIONS, bounds.INSTRUCTION_KEPT_MS],
    "periodic tasks declared": [
        declarations.MAX_DECLARATIONS,
        max_length(ScheduleDeclaration, "jobs"),
    ],
    "queues declared": [declarations.MAX_DECLARATIONS, max_length(QueueDeclarations, "queues")],
    "versions of an app": [declarations.MAX_RECORDED_VERSIONS, Fraction(1, app_versions._PART)],
    "queues that are remembered": [bounds.MAX_SERVED_QUEUES],
    "connections to one node": [MAX_CONNECTIONS, Fraction(FILES.connections, 1000)],
    "connections from one address": [Process().connections_per_peer],
    "active API keys": [bounds.MAX_API_KEYS, bounds.MAX_API_KEY_QUEUES],
    "notification rules": [notifications.MAX_RULES, notifications.RULE_BYTES * memory.RULES_PART],
    "running bulk actions": [bulk.MAX_RUNNING, Fraction(1, memory.BULK_PART)],
    "steps |": [workflows.MAX_GRAPH_STEPS, base.MAX_BODY_BYTES, workflows.MAX_WORKFLOW_STEPS],
    "names in `after`": [workflows.MAX_GRAPH_EDGES, workflows.MAX_WORKFLOW_EDGES],
    "queues |": [workflows.MAX_WORKFLOW_QUEUES, workflows.MAX_WORKFLOW_QUEUES],
    "different pairs": [workflows.MAX_GRAPH_REQUIREMENTS],
    "depth of steps": [workflows.MAX_DEPTH],
    "follow-up jobs": [base.MAX_BATCH, follow_ups.MAX_JOBS_BYTES],
    "checkpoints of an execution": [
        same(durable.MAX_CHECKPOINTS, tables.MAX_CHECKPOINTS),
        same(durable.MAX_CHECKPOINT_BYTES, tables.MAX_TABLE_BYTES),
    ],
    "streams of an execution": [
        streams.MAX_STREAMS,
        streams.MAX_ITEMS,
        streams.MAX_BYTES,
        tables.MAX_TABLE_BYTES,
    ],
    "readers of streams": [MAX_READERS],
    "value of a checkpoint": [tables.MAX_VALUE_BYTES],
    "unread messages": [tables.MAX_UNREAD_MESSAGES, tables.MAX_MAILBOX_BYTES],
    "name of a checkpoint": [durable.MAX_CHECKPOINT_NAME, names.MAX_NAME],
    "ids of received messages": [tables.PAST_MESSAGE_IDS],
    "executions that `wait_for`": [MAX_WAITERS],
    "replies that survive": [requests.KEPT_REPLIES, requests.KEPT_REPLY_BYTES],
    "payload and message of a send-or-start": [keyed_messages._MAX_START_BYTES],
    "warnings of any execution": [
        tables.WARNINGS_KEPT,
        same(tables.MAX_WARNING_CHARS, context._MAX_WARNING_CHARS),
        context._MAX_WARNINGS,
    ],
    "progress": [same(base.MAX_PROGRESS_BYTES, bounds.MAX_PROGRESS_BYTES)],
    "a value with very many lists and maps": [payloads.MAX_CONTAINERS],
}
"""The figures of each row in order, by the row's first words."""
MEASURED = ("keys of named limits that have a rate", "a very large workflow")
"""Rows whose figures are no constants."""


def rows_of_page():
    lines = (ROOT / "docs/reference/limits.md").read_text("utf-8").splitlines()
    return [line.removeprefix("| ") for line in lines if line.startswith("| ")]


def figures_in(row):
    return [
        WORDS[words] if words else Fraction(number.replace(",", "")) * UNITS[unit]
        for number, unit, words in FIGURE.findall(NO_FIGURE.sub("", row))
    ]


@pytest.mark.parametrize("start", ROWS)
def test_row_has_the_figures_of_the_source(start):
    [row] = [row for row in rows_of_page() if row.startswith(start)]
    assert figures_in(row) == ROWS[start], row


def test_every_row_with_a_figure_is_compared():
    others = [row for row in rows_of_page() if not row.startswith((*ROWS, *MEASURED))]
    assert [row for row in others if figures_in(row)] == []
