"""Converts the steps in a request to a graph in log form, and uploads it.

Every loop over steps or edges yields to the event loop when its time slice ends.
"""

# Compiled with mypyc.

import heapq
import re
from typing import Final

from msgspec.structs import replace

from timeball.client import messages
from timeball.client.errors import InvalidRequest, TooLarge
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.encoding.codec import fingerprint
from timeball.cluster.api.encoding.payloads import decode_value
from timeball.cluster.api.errors.rejections import refusal_error
from timeball.cluster.api.parsing.jobs import JobParser, ParsedJob, stated_fields
from timeball.cluster.api.parsing.tasks import called_task, split_app, without_headers, without_mark
from timeball.cluster.runtime.inline_future import InlineFuture
from timeball.cluster.runtime.time_slice import TimeSlice
from timeball.cluster.services.node import Services, all_results
from timeball.cluster.state.schema import operations, workflows
from timeball.cluster.state.schema.canonical import canonical_settings
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.schema.workflows import GraphPart, StepDefinition, WorkflowResult

_PART_BYTES: Final = 384 * 1024
"""A part ends at this estimated size, which is at least 1 KiB per step."""
_EDGE_BYTES: Final = 20
"""More than an edge takes in the log, so that a part has at most about 20,000."""
_PARTS_IN_FLIGHT: Final = 8
"""Parts that are proposed together. They keep their order, and one that does not is refused."""
_STEPS_PER_CLOCK_CHECK: Final = 16
_CYCLE_SHOWN: Final = 20
_is_name: Final = re.compile(messages.STEP_NAME).match
_NAME_RULE: Final = (
    f"1 to {messages.MAX_STEP_NAME} letters, digits, '_', '.', ':' or '-', starting with a letter,"
    " a digit or '_'"
)
_WHENS: Final[dict[messages.When, int]] = {
    "success": workflows.ON_SUCCESS,
    "failure": workflows.ON_FAILURE,
    "always": workflows.ALWAYS,
}


class ParsedGraph:
    """The steps of a request, parents first, in runs that each fit one operation."""

    def __init__(self, parts: list[list[StepDefinition]], fingerprint: bytes) -> None:
        self.parts: Final = parts
        self.fingerprint: Final = fingerprint
        """Independent of the order of the steps and of the request's format. Empty unless asked."""


async def parse_graph(
    call: ApiCall,
    steps: dict[str, messages.NewStep],
    *,
    hashed: bool = False,
    ignore_headers: bool = False,
    tenant: str = "",
) -> ParsedGraph:
    """Check and convert steps. Errors name the step.

    A step that states no tenant gets that of its parents if they have just one, or else `tenant`.

    Raises InvalidRequest, TooLarge, NotFound or PermissionDenied.
    """
    time_slice = call.services.time_slice
    await time_slice.begin()
    _check_size(len(steps), workflows.MAX_GRAPH_STEPS, "steps")
    if not steps:
        raise InvalidRequest.at("steps", "expected at least one step")
    names = list(steps)
    specs = list(steps.values())
    edges = sum([len(spec.after) for spec in specs])
    _check_size(edges, workflows.MAX_GRAPH_EDGES, "names in `after`")
    parents = await _parents_of(names, specs, time_slice)
    order = await _parents_first(names, parents, time_slice)
    builder = _Builder(call, len(names), hashed, ignore_headers, tenant=tenant)
    for count, given in enumerate(order):
        slow = builder.add(given, names[given], specs[given], parents[given])
        if (slow or count % _STEPS_PER_CLOCK_CHECK == 0) and _is_over(time_slice):
            await time_slice.yield_now()
    _check_size(len(builder.queues), workflows.MAX_WORKFLOW_QUEUES, "queues")
    _check_size(len(builder.requirements), workflows.MAX_GRAPH_REQUIREMENTS, "sets of `requires`")
    return ParsedGraph(builder.parts, builder.digest.to_bytes(8) if hashed else b"")


def _is_over(time_slice: TimeSlice) -> bool:
    return time_slice.clock() >= time_slice.ends_s


def _check_size(count: int, most: int, what: str) -> None:
    if count > most:
        raise TooLarge.at(
            "steps", f"{count:,} {what}, more than the limit of {most:,}: split the workflow"
        )


async def _parents_of(
    names: list[str], specs: list[messages.NewStep], time_slice: TimeSlice
) -> list[list[int]]:
    """Return the positions of each step's parents in the request, without repeats."""
    places = {name: place for place, name in enumerate(names)}
    parents: list[list[int]] = []
    for place, name in enumerate(names):
        if _is_name(name) is None:
            raise InvalidRequest.at(
                "steps", f"invalid step name {messages.clip(name, 140)!r}: use {_NAME_RULE}"
            )
        found: list[int] = []
        for parent in dict.fromkeys(specs[place].after):
            position = places.get(parent)
            if position is None:
                detail = f"unknown step {messages.clip(parent, 140)!r}: name a step of this request"
                raise InvalidRequest.at(f"steps.{name}.after", detail)
            found.append(position)
        parents.append(found)
        if (len(found) > 1 or place % _STEPS_PER_CLOCK_CHECK == 0) and _is_over(time_slice):
            await time_slice.yield_now()
    return parents


async def _parents_first(
    names: list[str], parents: list[list[int]], time_slice: TimeSlice
) -> list[int]:
    """Sort topologically, keeping the order of the request where possible (Kahn's algorithm)."""
    children: list[list[int]] = [[] for _ in names]
    for place, of_step in enumerate(parents):
        for parent in of_step:
            children[parent].append(place)
        if place % _STEPS_PER_CLOCK_CHECK == 0 and _is_over(time_slice):
            await time_slice.yield_now()
    unmet = [len(of_step) for of_step in parents]
    ready = [place for place, count in enumerate(unmet) if not count]
    order: list[int] = []
    while ready:
        place = heapq.heappop(ready)
        order.append(place)
        for child in children[place]:
            unmet[child] -= 1
            if not unmet[child]:
                heapq.heappush(ready, child)
        if len(order) % _STEPS_PER_CLOCK_CHECK == 0 and _is_over(time_slice):
            await time_slice.yield_now()
    if len(order) < len(names):
        raise _cycle_error(names, parents, unmet)
    return order


def _cycle_error(names: list[str], parents: list[list[int]], unmet: list[int]) -> InvalidRequest:
    """Name one cycle. Each step that could not be sorted has such a parent, so a walk finds one."""
    place = unmet.index(max(unmet))
    walked: dict[int, int] = {}
    while place not in walked:
        walked[place] = len(walked)
        place = max(parents[place], key=unmet.__getitem__)
    cycle = [names[one] for one in list(walked)[walked[place] :]]
    shown = cycle if len(cycle) <= _CYCLE_SHOWN else [*cycle[:_CYCLE_SHOWN], "…"]
    path = " after ".join([*shown, cycle[0]])
    return InvalidRequest.at(
        f"steps.{cycle[0]}.after", f"the steps form a cycle ({path}): remove one of these links"
    )


def parse_one_shot(
    call: ApiCall, parser: JobParser, spec: messages.NewJob, prefix: str
) -> ParsedJob:
    """Convert a step or a follow-up job, which the caller must be allowed to submit."""
    if spec.schedule is not None and not isinstance(spec.schedule, messages.At | messages.After):
        detail = "must be `at` or `after`, because a step or follow-up job runs once"
        raise InvalidRequest.at(f"{prefix}schedule", detail)
    # `confine` checks the queue, and keeps an idempotency key from revealing other queues' jobs.
    return parser.build(spec if call.scope is None else call.scope.confine(spec, prefix), prefix)


class _Builder:
    """Converts steps whose parents it has converted before."""

    def __init__(
        self, call: ApiCall, count: int, hashed: bool, ignore_headers: bool, tenant: str
    ) -> None:
        self._tenant = tenant
        self._tenants: dict[int, str] = {}
        """Of the steps that have one, by position in the request."""
        self._call = call
        self._parser = JobParser(call)
        self._hashed = hashed
        self._ignore_headers = ignore_headers
        self._places = [0] * count
        """The position in the graph of each position in the request."""
        self._count = 0
        self._part_bytes = 0
        self.parts: list[list[StepDefinition]] = [[]]
        self.queues: set[str] = set()
        self.requirements: set[tuple[str, tuple[str, ...]]] = set()
        self.digest = 0

    def add(self, given: int, name: str, spec: messages.NewStep, parents: list[int]) -> bool:
        """Convert the step at position `given` of the request. Return whether that took long."""
        prefix = f"steps.{name}."
        if spec.idempotency_key is not None or spec.idempotency is not None:
            detail = "not allowed for a step: give the workflow an idempotency key"
            raise InvalidRequest.at(f"{prefix}idempotency_key", detail)
        if spec.debounce is not None:
            detail = (
                "not allowed for a step, whose run belongs to one workflow: remove it, for a task"
                " with with_options(debounce=None), or submit the job as a follow-up"
            )
            raise InvalidRequest.at(f"{prefix}debounce", detail)
        if spec.when == "failure" and not parents:
            detail = "a step that runs on failure needs `after`: name the steps that it handles"
            raise InvalidRequest.at(f"{prefix}when", detail)
        if self._hashed:  # so that it is decoded only once
            spec = replace(spec, payload=decode_value(spec.payload, "payload", prefix))
        tenants = {self._tenants[parent] for parent in parents if parent in self._tenants}
        self._parser.inherited_tenant = tenants.pop() if len(tenants) == 1 else self._tenant
        parsed = parse_one_shot(self._call, self._parser, spec, prefix)
        job = parsed.job
        if job.tenant:
            self._tenants[given] = job.tenant
        after = tuple([self._places[parent] for parent in parents])
        self._places[given] = self._count
        self._count += 1
        weight = parsed.weight + _EDGE_BYTES * len(after)
        if self._part_bytes and self._part_bytes + weight > _PART_BYTES:
            self.parts.append([])
            self._part_bytes = 0
        self._part_bytes += weight
        self.parts[-1].append(StepDefinition(name, job, after, _WHENS[spec.when]))
        self.queues.add(job.queue)
        if job.options is not None and job.options.requires:
            self.requirements.add((job.queue, job.options.requires))
        if self._hashed:
            # XOR makes the fingerprint independent of the order of the steps.
            self.digest ^= _digest_of(name, spec, job, self._ignore_headers)
        return parsed.slow or len(after) > _STEPS_PER_CLOCK_CHECK


def _digest_of(
    name: str, spec: messages.NewStep, job: operations.NewJob, ignore_headers: bool
) -> int:
    """Hash a step. The packed payload would depend on the order of its keys."""
    # The fingerprint must survive a deploy or an upgrade between a request and its repeat. So it
    # leaves out the derived task, the app, the reaction and the list of sensitive names.
    compared = job.options and replace(job.options, task=spec.task, app="", on_end=None)
    options = None if compared is None else compared.stored()
    timing = (job.first_ms, job.delay_ms, job.timeout_ms, canonical_settings(job.retry))
    priority, partition_key, tenant = stated_fields(spec)
    placing = (job.queue, priority, partition_key, canonical_settings(options), *tenant)
    payload = spec.payload
    if called_task(payload):
        payload = without_mark(
            without_headers(payload) if ignore_headers else split_app(payload)[0]
        )
    return int.from_bytes(fingerprint(name, payload, spec.after, spec.when, timing, placing))


async def upload_draft(
    services: Services, graph: ParsedGraph, follows: tuple[int, int] | None = None
) -> GraphPart:
    """Upload all parts but the last, which is returned for the operation that uses the graph.

    Raises the error for a refusal, or a consensus error. The draft then expires unused.
    """
    draft = start = 0
    remaining = graph.parts[:-1]
    while remaining:
        count = _PARTS_IN_FLIGHT if draft else 1  # the first result names the draft
        proposed: list[InlineFuture[WorkflowResult]] = []
        for steps in remaining[:count]:
            operation = operations.UploadGraph(GraphPart(steps, draft, start), follows)
            proposed.append(services.propose(operation))
            start += len(steps)
        del remaining[:count]
        results: list[WorkflowResult] = await all_results(proposed)
        for result in results:
            if result.status is not ChangeStatus.CREATED:
                queues = [step.job.queue for part in graph.parts for step in part]
                raise refusal_error(services.state, result, queues)
            draft = result.id
    return GraphPart(graph.parts[-1], draft, start)
