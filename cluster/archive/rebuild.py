"""Rebuilds jobs, executions and workflows from rows, so that they render like those in memory.

A repair of log time changes only a row's `finished_ms`. The times in its body are set back here.
A rebuilt job refers to no execution: compiled records in a cycle would never be freed.

The structs are part of archive schema 1: add fields only at the end.

An ended workflow is a summary row followed by rows of steps, so retention, gap filling and backups
treat it like any other record. These rows leave out payloads and scheduling state. A new field of a
workflow needs a line in `WorkflowRecord` and one in `SummaryRecord`; both are filled by name.
`tests/properties/test_record_round_trips.py` fails if a field is lost.
"""

import msgspec

from timeball.cluster.archive.rows import Row
from timeball.cluster.archive.storage.contents import decode_body
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.model.workflows import Graph, Subgraph, Workflow, WorkflowState
from timeball.cluster.state.schema.definitions import NewJob, Options
from timeball.cluster.state.schema.layouts import NamedFields
from timeball.cluster.state.schema.workflows import StepDefinition, StepEnd


def job_of(row: Row) -> Job:
    """Rebuild the job of any row."""
    job = Job.from_record(decode_body(row.body)[0])
    job.rewind(row.finished_ms)
    return job


class SummaryRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The body of a `WORKFLOW` row. Its `parts` rows of steps have the next positions."""

    name: str
    state: WorkflowState
    created_ms: int
    cancel: int
    retries: int
    started_by: tuple[int, int] | None
    subgraphs_made: int
    counts: list[int]
    queues: list[str]
    parts: int


class StepRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An item of the body of a `STEPS` row."""

    name: str
    queue: str
    task: str
    after: tuple[int, ...]
    when: int
    state: int
    end: StepEnd | None
    begins: tuple[int, int, int] | None
    """For a subgraph's first step: its number, its owner's (-1: none), and the adding step."""


SUMMARY_FIELDS = NamedFields(SummaryRecord, "queues", "parts")
_decode_summary = msgspec.msgpack.Decoder(SummaryRecord).decode
decode_steps = msgspec.msgpack.Decoder(list[StepRecord]).decode


class WorkflowBuilder:
    """`workflow` has its summary at once, and its steps once all `parts` were added."""

    def __init__(self, row: Row) -> None:
        record = _decode_summary(row.body)
        self.parts = record.parts
        workflow = self.workflow = Workflow(row.job, record.name, record.created_ms)
        SUMMARY_FIELDS.load(record, workflow)
        workflow.finished_ms = row.finished_ms
        # The row has only the names, which are all that views and checks of access read.
        workflow.queues = dict.fromkeys(record.queues, 1)
        workflow.rewind(row.finished_ms)  # a repair of log time changes only the row
        self._jobs: dict[tuple[str, str], NewJob] = {}
        self._begun = (0, -1, 0)
        self._graph = Graph(0)
        self._states = bytearray()
        self._ends: list[StepEnd | None] = []

    def add(self, row: Row) -> None:
        for step in decode_steps(row.body):
            if step.begins is not None:
                self._end_subgraph()
                self._begun = step.begins
            # Views read only a step's queue and task, so the steps of a large workflow share these.
            job = self._jobs.get((step.queue, step.task))
            if job is None:
                job = NewJob(step.queue, b"", options=Options(task=step.task))
                self._jobs[step.queue, step.task] = job
            self._graph.append(StepDefinition(step.name, job, step.after, step.when))
            self._states.append(step.state)
            end = step.end
            ended_ms = self.workflow.finished_ms
            self._ends.append(end.rewound(ended_ms) if end and end.finished_ms > ended_ms else end)
        self.parts -= 1
        if not self.parts:
            self._end_subgraph()

    def _end_subgraph(self) -> None:
        if not self._ends:
            return
        workflow = self.workflow
        (number, owner_number, place) = self._begun
        owner = workflow.subgraphs.get(owner_number)
        subgraph = workflow.subgraphs[number] = Subgraph(
            workflow, number, self._graph, owner, place
        )
        subgraph.states = self._states
        subgraph.ends = self._ends
        if owner is not None:
            owner.added[place] = subgraph
        self._graph = Graph(0)
        self._states = bytearray()
        self._ends = []
