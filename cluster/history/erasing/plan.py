"""Adds to each match of an erase what holds copies of its values, or names what still needs it.

    erased with it     its descendants; the workflow of a step; the workflow and the steps of a
                       schedule's run; the reactions and notifications that report it
    keeps it for now   an unfinished parent, descendant or workflow; a dead parent; a failed
                       workflow whose retry would run steps that have nothing to do with it
    named as uncertain the later steps of its workflow
    named as unfinished a run that has a copy of its outcome (see `readers`); it goes nonetheless

A record is listed after those that are found through it, so an interrupted erase can be repeated.
"""

import re
from collections.abc import AsyncIterator, Container
from typing import Final

import msgspec
from msgspec.structs import replace

from timeball.client.messages import STORED_MARK, NotErased
from timeball.cluster.archive.capture import run_fields
from timeball.cluster.archive.queries import Filter
from timeball.cluster.history import memory
from timeball.cluster.history.erasing.readers import readers_of
from timeball.cluster.history.erasing.records import Record, find_all, of_archive, of_memory
from timeball.cluster.history.erasing.selection import Selection
from timeball.cluster.history.lookups import required
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.model.records import Execution, ExecutionState, Job
from timeball.cluster.state.model.run_facts import has_failed, run_details
from timeball.cluster.state.model.workflows import Subgraph, Workflow, WorkflowState, workflow_id_of
from timeball.cluster.state.schema.notifications import NOTIFICATION_TAG
from timeball.cluster.wire.ids import encode_workflow_id, execution_state, id_of

_PAGE: Final = 250
_NOTIFICATIONS: Final = ""
"""In place of the task of a reaction."""
_find_hashes: Final = re.compile(re.escape(STORED_MARK) + b"(.{32})", re.DOTALL).findall
"""Finds the references to the object store in encoded data, without decoding it."""
_encode: Final = msgspec.msgpack.Encoder().encode
Step = tuple[Subgraph, int]
"""A subgraph, and a position in it."""


class Plan:
    """What one page of an erase applies to."""

    def __init__(self, call: ScopedCall, selection: Selection) -> None:
        self._call = call
        self._selection = selection
        self._ids: dict[str, None] = {}
        self._reports: list[str] = []
        """The ids of the reactions and notifications, which are erased before `_ids`."""
        self._one_shots: set[str] = set()
        """The job ids of the executions in `_ids` that are no runs of a schedule."""
        self._quoted: dict[str, dict[str, int]] = {}
        """For each task of reactions, the ids that one may quote, and from which time on."""
        self._parents: dict[tuple[int, int], Execution | None] = {}
        self.unfinished: dict[str, NotErased] = {}
        self.uncertain: dict[str, NotErased] = {}
        self.stored_values: set[str] = set()
        """The hashes of the values in the object store that the erased records refer to."""

    def __len__(self) -> int:
        return len(self._ids) + len(self.unfinished) + len(self.uncertain)

    def ids(self) -> list[str]:
        """Return the ids in the order in which to erase them."""
        return list(dict.fromkeys([*self._reports, *self._ids]))

    async def add_execution(self, record: Record) -> None:
        """Add a match with its relatives."""
        execution = record.execution
        if id_of(execution) in self._ids:
            return
        if not execution.finished_ms:
            self._keep(execution)
        elif (parent := await self._parent_that_needs(execution)) is not None:
            self._keep(parent)
        elif not self._is_running(record.workflow):
            await self._add_family(record)

    async def add_workflow(self, workflow_id: int, *, whole: bool = False) -> bool:
        """Add a workflow without its steps, and return False if it must stay.

        `whole` says that all its steps go too. The run of a schedule has a copy of their arguments.
        """
        text = encode_workflow_id(workflow_id)
        if text in self._ids:
            return True
        if self._is_running(workflow_id) or (text in self.unfinished and not whole):
            return False
        if (workflow := await self._workflow(workflow_id)) is not None:
            # A filter that names the workflow asks for all of it. Any other may match only one
            # customer's steps among those of many.
            is_part = not whole and self._selection.wanted.label is None and workflow.step_count > 1
            if is_part and await self._others_need(workflow):
                self._keep(workflow)
                return False
            async for _, run in find_all(self._call, filter(None, [workflow.started_by])):
                if run.execution.finished_ms and workflow_id_of(run.execution) == workflow_id:
                    self._add(run.execution)
            for subgraph in workflow.subgraphs.values():
                for step, end in zip(subgraph.graph.steps, subgraph.ends, strict=True):
                    self._note_values(step.job.payload + (b"" if end is None else end.result))
                    await self._call.services.time_slice.begin()
            self._expect(_NOTIFICATIONS, text, workflow.created_ms)
        self._ids[text] = None
        return True

    def add_uncertain(self, record: Execution | Job | Workflow) -> None:
        """Name what stays, and may have the values."""
        described = _described(record)
        self.uncertain[described.id] = described

    def add_schedule(self, job: Job) -> None:
        """Add the definition of a recurring job, after its runs."""
        if job.timetable_ended:
            self._note_values(_encode(job.stored(None)))
            self._ids[str(job.id)] = None
            self._expect(_NOTIFICATIONS, str(job.id), job.created_ms)
        else:
            self._keep(job)

    def add_run(self, run: Execution) -> None:
        """Add the run of a schedule without its steps."""
        if run.finished_ms:
            self._add(run)
        else:
            self._keep(run)

    async def add_reports(self) -> None:
        """Add the reactions and notifications that quote what was added."""
        matches = self._ids
        while self._quoted:
            task, since_ms = self._quoted.popitem()
            wanted = Filter(task=task) if task else Filter(tag=NOTIFICATION_TAG)
            quotes = tuple(map(_encode, since_ms))
            self._ids = {}  # `add_execution` collects this round's reports here
            wanted = replace(wanted, quotes=quotes, from_ms=min(since_ms.values()))
            async for record in self._search(wanted):
                await self.add_execution(record)
            # These go first, since they are found only through the records of earlier rounds.
            self._reports = [*self._ids, *self._reports]
        self._ids = matches

    async def add_readers(self) -> None:
        """Name the unfinished executions that keep a copy of what was added."""
        if ids := self.ids():
            async for reader in readers_of(self._call, set(ids), self._one_shots):
                self._keep(reader)

    async def _add_family(self, record: Record) -> None:
        family = [record]
        level = [record]
        while level:
            named = [child for one in level for child in await self._children_of(one.execution)]
            level = [one async for _, one in find_all(self._call, named)]
            family += level
        if unfinished := [one.execution for one in family if not one.execution.finished_ms]:
            for execution in unfinished:
                self._keep(execution)
            return
        own = workflow_id_of(record.execution)
        if self._is_running(own):
            return
        if record.workflow and not await self.add_workflow(record.workflow):
            return
        for one in reversed(family[1:]):  # children first, since they are found through parents
            self._add(one.execution)
            await self._call.services.time_slice.begin()
        if own:
            await self.add_workflow(own, whole=True)
        self._add(record.execution)

    async def _others_need(self, workflow: Workflow) -> bool:
        """Whether a retry has other work to do. If not, name the steps that follow a match."""
        selection = self._selection
        services = self._call.services
        matched: set[Step] = set()
        with_job: dict[tuple[int, int], Step] = {}
        for subgraph in list(workflow.subgraphs.values()):
            for place, step in enumerate(subgraph.graph.steps):
                await services.time_slice.begin()
                if selection.matches_step(step.job, workflow.created_ms, workflow.finished_ms):
                    matched.add((subgraph, place))
                if (end := subgraph.ends[place]) is not None and end.job:
                    with_job[end.job, end.nominal_ms] = (subgraph, place)
        others: dict[Step, Execution] = {}
        async for identity, record in find_all(self._call, with_job):
            await services.time_slice.begin()
            if selection.matches(record):
                matched.add(with_job[identity])
            else:
                others[with_job[identity]] = record.execution
        if (root := workflow.subgraphs.get(0)) is None:  # retention has removed it meanwhile
            return False
        later: set[Step] = set()
        _add_later(root, matched, later, follows=False)
        # Only a workflow in memory can be retried, so an archived one has no work left.
        is_in_memory = services.state.workflows.get(workflow.id) is not None
        can_retry = is_in_memory and workflow.state is WorkflowState.FAILED
        if can_retry and _has_unrelated_failure(root, matched, later):
            return True
        for one, execution in others.items():
            if one in later:
                self.add_uncertain(execution)
        return False

    async def _children_of(self, execution: Execution) -> list[tuple[int, int]]:
        await self._call.services.time_slice.begin()
        # A durable task names its children in checkpoints, and a schedule's run in its workflow.
        if execution.table is not None and execution.table.checkpoints:
            return [one.child for one in execution.table.checkpoints.values() if one.child]
        workflow_id = workflow_id_of(execution)
        if not workflow_id:
            return []
        workflow = await self._workflow(workflow_id)
        if workflow is None:
            return []
        subgraphs = workflow.subgraphs.values()
        return [(x.job, x.nominal_ms) for one in subgraphs for x in one.ends if x and x.job]

    async def _parent_that_needs(self, child: Execution) -> Execution | None:
        """The replay of a dead parent would take the outcome of an erased child for a failure."""
        if child.table is None or (link := child.table.parent) is None:
            return None
        identity = (link.job, link.nominal_ms)
        if identity not in self._parents:
            found = [one.execution async for _, one in find_all(self._call, [identity])]
            # A parent that has ended otherwise stays, and loses only the outcome of this call: one
            # parent may serve all customers (decision 0054).
            ended = [x for x in found if x.finished_ms and x.state is not ExecutionState.DEAD]
            self._parents[identity] = found[0] if found and not ended else None
        return self._parents[identity]

    async def _workflow(self, workflow_id: int) -> Workflow | None:
        services = self._call.services
        return services.state.workflows.get(workflow_id) or await required(
            services.archive.workflow(workflow_id, with_steps=True)
        )

    async def _search(self, wanted: Filter) -> AsyncIterator[Record]:
        """Yield the executions in any state. One that moves meanwhile comes twice."""
        call = self._call
        archive = self._call.services.archive
        # An execution moves from unfinished to finished to the archive, so this order misses none.
        for among in ("unfinished", "finished"):
            after = None
            while True:
                if among == "unfinished":
                    found, after = await memory.search_unfinished(
                        call, wanted, state=among, after=after, limit=_PAGE
                    )
                else:
                    found, after = await memory.search_finished(call, wanted, after, _PAGE)
                for execution in found:
                    yield of_memory(call, execution)
                if after is None:
                    break
        position = None
        while archive.is_on:
            page = await required(archive.search(wanted, position, _PAGE))
            for one in page.items:
                yield of_archive(one)
            if (position := page.next_after) is None:
                break

    def _add(self, execution: Execution) -> None:
        job = execution.job
        text = id_of(execution)
        self._ids[text] = None
        if job.recurrence is None:
            self._one_shots.add(str(job.id))
            fields = job.stored(None)
        else:
            fields = run_fields(execution, run_details(execution), self._call.services.state.keys)
        self._note_values(_encode((fields, execution.stored())))
        if has_failed(execution) or len(execution.attempts) > 1:  # it may have been replayed
            self._expect(_NOTIFICATIONS, text, job.created_ms)
            if job.recurrence is not None:  # an overdue schedule is reported with its last error
                self._expect(_NOTIFICATIONS, str(job.id), job.created_ms)
        if (reaction := job.options.on_end) is not None:
            self._expect(reaction.options.task, text, job.created_ms)

    def _expect(self, task: str, quoted: str, since_ms: int) -> None:
        """Note that a job of this task may quote the id, for `add_reports` to search."""
        self._quoted.setdefault(task, {})[quoted] = since_ms

    def _note_values(self, data: bytes) -> None:
        # Only the client can reach the object store, so it gets the hashes and deletes the values.
        self.stored_values.update(one.hex() for one in _find_hashes(data))

    def _is_running(self, workflow_id: int) -> bool:
        """Name the workflow if it is."""
        workflow = self._call.services.state.workflows.get(workflow_id)
        if workflow is None or workflow.state is not WorkflowState.RUNNING:
            return False
        self._keep(workflow)
        return True

    def _keep(self, record: Execution | Job | Workflow) -> None:
        described = _described(record)
        self.unfinished[described.id] = described


def _described(record: Execution | Job | Workflow) -> NotErased:
    """A schedule stands for its runs that have not begun."""
    if isinstance(record, Workflow):
        text = encode_workflow_id(record.id)
        state = record.state.name.lower()
        return NotErased(id=text, kind="workflow", state=state, name=record.name)
    job = record.job if isinstance(record, Execution) else record
    if isinstance(record, Execution) and (
        job.timetable_ended or record.token or record.finished_ms
    ):
        state = "suspended" if record.suspended else execution_state(record)
        return NotErased(id=id_of(record), kind="job", state=state, name=job.options.task)
    assert job.recurrence is not None
    if job.timetable_ended:
        state = "ended"
    elif job.recurrence.paused_ms:
        state = "paused"
    else:
        state = "active"
    name = job.recurrence.name or job.options.task
    return NotErased(id=str(job.id), kind="schedule", state=state, name=name)


def _add_later(
    subgraph: Subgraph, matched: Container[Step], found: set[Step], follows: bool
) -> bool:
    """Add the steps that follow a match, or that one has added. Return whether there is a match.

    With `follows`, the subgraph itself follows one.
    """
    # A step receives its parents' results, so it may hold their values. Parents come before their
    # children in the list, so one pass is enough.
    passes_on: list[bool] = []
    for place, step in enumerate(subgraph.graph.steps):
        if is_later := follows or any(passes_on[parent] for parent in step.after):
            found.add((subgraph, place))
        has_values = is_later or (subgraph, place) in matched
        added = subgraph.added.get(place)
        has_match = added is not None and _add_later(added, matched, found, has_values)
        passes_on.append(has_values or has_match)
    return any(passes_on)


def _has_unrelated_failure(subgraph: Subgraph, matched: set[Step], later: set[Step]) -> bool:
    """Return whether a step has failed that is no match, and neither precedes nor follows one."""
    # Such a failure may be another customer's work, so the plan keeps the workflow for its retry.
    # In reverse order, each step is seen before its parents.
    needed: set[int] = set()
    for place in reversed(range(len(subgraph.ends))):
        end = subgraph.ends[place]
        added = subgraph.added.get(place)
        if added is not None and _has_unrelated_failure(added, matched, later):
            return True
        if (subgraph, place) in matched or place in needed:
            needed.update(subgraph.graph.steps[place].after)
        elif end is not None and end.failed and (subgraph, place) not in later:
            return True
    return False
