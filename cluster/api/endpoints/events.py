"""The event stream endpoint: changes to executions and jobs, as Server-Sent Events.

Every node streams the entries that it applies, under the same event ids, so a client can resume on
any node. A stream reads more from the node's event log only when its client has received the
previous part. Nothing is queued per client, and a client that is slower than the log is
disconnected once its position has been evicted.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Annotated, Any, cast, get_args

import msgspec
from msgspec import Meta

from timeball.client import messages
from timeball.client.errors import (
    EventsGone,
    InvalidRequest,
    NotAcceptable,
    NotCaughtUp,
    Overloaded,
    TimeballError,
    Unavailable,
)
from timeball.client.messages import MAX_INDEX, OLDEST
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.auth.revocation import CHECK_INTERVAL_S
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.consistency import CONSISTENCY, wait_until_fresh
from timeball.cluster.api.calls.spec import Endpoints, Reply, boolean
from timeball.cluster.api.encoding.handler_results import APPLIED_INDEX, STREAM_HEADERS
from timeball.cluster.api.errors.problems import RETRY_MS, as_timeball_error
from timeball.cluster.derived.event_log import EventReader, LoggedEvent, Position, behind
from timeball.cluster.http.messages import Request, Response, Stream, StreamBroken
from timeball.cluster.raft import errors as consensus
from timeball.cluster.services.node import Services
from timeball.cluster.state.features.bulk.steps import AUDITED_AS
from timeball.cluster.state.model.events import RETRY, EventKind, RawEvent
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.wire.ids import encode_execution_id, encode_workflow_id
from timeball.cluster.wire.query import JOB, QUEUE, TASK, Parameter, QueryString
from timeball.cluster.wire.timestamps import render_timestamp

# The two lists are matched by position. The code below also compares kinds by their order:
# executions first, then jobs, admin actions and workflows.
TYPES: dict[int, messages.EventType] = dict(
    zip(EventKind, get_args(messages.EventType), strict=True)
)
STATES = cast(
    "dict[int, messages.ExecutionStateName]",
    {int(state): state.name.lower() for state in ExecutionState} | {RETRY: "retry"},
)
REMOVALS = frozenset({EventKind.WITHDRAWN, EventKind.PURGED})
"""Events after which the execution no longer exists, so they report no state."""


_RESOURCES = ("execution", "job", "admin", "workflow")
STATE_WORDS = tuple(STATES.values())
_TYPES_MEANT: dict[str, frozenset[int]] = {
    **{noun: frozenset(one for one in TYPES if TYPES[one].startswith(noun)) for noun in _RESOURCES},
    **{name: frozenset({kind}) for kind, name in TYPES.items()},
}
TYPE_WORDS = tuple(_TYPES_MEANT)
"""The values that the `type` parameter accepts."""
_STATES_MEANT: dict[str, frozenset[int]] = {
    name: frozenset({state}) for state, name in STATES.items()
}

endpoints = Endpoints("events")

LAST_EVENT_ID = "last-event-id"
KEEP_ALIVE_S = 5.0
"""An idle stream sends its current position at least this often."""
SPACING_S = 0.01
"""A stream that has caught up pauses this long, so that many entries share one write."""
EVENTS_PER_ITERATION = 500
"""Maximum number of events that a stream examines in one iteration of the event loop."""
PART_BYTES = 32 * 1024
RECONNECT_MS = 1_000
"""How long an EventSource that cannot be served now waits before it reconnects."""

_POSITION = r"(oldest|[0-9]{1,16}(-[0-9]{1,9})?)"
_TYPES = "|".join(map(re.escape, TYPE_WORDS))
_STATES = "|".join(STATE_WORDS)

EVENT_STREAM = "text/event-stream"
_WITHOUT_EXECUTION = frozenset(
    {EventKind.JOB_COALESCED, EventKind.JOB_SKIPPED, EventKind.JOB_MISSED}
)
_encode = msgspec.json.Encoder().encode


class EventFilter(msgspec.Struct, frozen=True):
    """A filter on events. All conditions must match; None matches anything."""

    queue: str | None = None
    job: int | None = None
    types: frozenset[int] | None = None
    states: frozenset[int] | None = None
    """Job events have no state and never match this."""
    task: str | None = None
    """Not checked by `admits`, because the task is not part of a raw event."""

    def admits(self, happening: RawEvent) -> bool:
        what, state, queue, job, *_ = happening
        return (
            (self.queue is None or queue == self.queue)
            and (self.job is None or job == self.job)
            and (self.types is None or what in self.types)
            and (
                self.states is None
                or (what < EventKind.JOB_CREATED and what not in REMOVALS and state in self.states)
            )
        )


def parse_event_filter(parameters: QueryString) -> EventFilter:
    """Parse the filter in a query. Raises InvalidRequest, naming the parameter."""
    return EventFilter(
        queue=parameters.queue(),
        job=parameters.job(),
        types=_parse_names(parameters, "type", _TYPES_MEANT),
        states=_parse_names(parameters, "state", _STATES_MEANT),
        task=parameters.task(),
    )


def _parse_names(
    parameters: QueryString, name: str, known: dict[str, frozenset[int]]
) -> frozenset[int] | None:
    """Parse a comma-separated list of names into the union of their values."""
    text = parameters.get(name)
    if text is None:
        return None
    words = text.split(",")
    for word in words:
        if word not in known:
            expected = ", ".join(known)
            raise InvalidRequest.at(
                name, f"expected one or more of {expected}; got {messages.clip(word, 50)!r}"
            )
    return frozenset().union(*(known[word] for word in words))


def parse_position(text: str, field: str) -> Position | None:
    """Parse a stream position; None for the oldest retained event. Raises InvalidRequest."""
    if text == OLDEST:
        return None
    index, dash, place = text.partition("-")
    if _is_number(index, 16) and int(index) <= MAX_INDEX and (not dash or _is_number(place, 9)):
        return Position(int(index), int(place) + 1) if dash else behind(int(index))
    raise InvalidRequest.at(
        field, f"expected a log index, an event id or {OLDEST!r}, got {messages.clip(text, 50)!r}"
    )


def _is_number(text: str, digits: int) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= digits


@endpoints.get(
    "/v1/events",
    summary="Stream changes to executions and jobs as Server-Sent Events",
    permission=permissions.READ,
    kind="plain",
    parameters=(
        Parameter(
            "after",
            Annotated[str, Meta(pattern=rf"\A{_POSITION}\Z")],
            "Start after this event id or log index, or at the `oldest` retained event.",
        ),
        Parameter(
            "Last-Event-ID",
            Annotated[str, Meta(pattern=rf"\A{_POSITION}?\Z")],
            "The same as `after`, and takes precedence over it unless empty.",
            "header",
        ),
        QUEUE,
        JOB,
        TASK,
        Parameter(
            "type",
            Annotated[str, Meta(pattern=rf"\A({_TYPES})(,({_TYPES}))*\Z")],
            "Only these event types, separated by commas.",
        ),
        Parameter(
            "state",
            Annotated[str, Meta(pattern=rf"\A({_STATES})(,({_STATES}))*\Z")],
            "Only events that led to these execution states, separated by commas.",
        ),
        boolean(
            "follow",
            "`false`: close the stream after the events that have already happened.",
            default="true",
        ),
        *CONSISTENCY,
    ),
    replies={200: Reply(messages.Event, "One event per frame.", media_type=EVENT_STREAM)},
    problems=(NotAcceptable, EventsGone, NotCaughtUp),
)
async def follow_events(call: ApiCall) -> Response:
    return await open_stream(call, _open)


async def open_stream(
    call: ApiCall, start: Callable[[ApiCall, bool], Awaitable[Stream | None]]
) -> Response:
    """Respond with Server-Sent Events. `start` gets `follow`, and returns None after the end."""
    request = call.request
    if not {EVENT_STREAM, "text/*", "*/*"} & _accepted_ranges(request):
        raise NotAcceptable(f"events are only available as {EVENT_STREAM}: add it to Accept")
    follow = call.query.choice("follow", ("true", "false")) != "false"
    # A long poll ends when its client half-closes the connection, or its key is revoked.
    request.long_poll = follow
    try:
        stream = await start(call, follow)
    except (Overloaded, Unavailable, consensus.NotCaughtUp, consensus.TooManyReads) as error:
        # An EventSource accepts exactly this type. Any other client can handle the real status.
        if not follow or _accepted_ranges(request) != {EVENT_STREAM}:
            raise
        return _reconnect_later(call, as_timeball_error(error))
    if stream is None:
        return Response(204, headers=_headers(call.services))
    return Response(200, content_type=EVENT_STREAM, headers=_headers(call.services), stream=stream)


def _accepted_ranges(request: Request) -> set[str]:
    accept = request.headers.get("accept") or "*/*"
    return {part.partition(";")[0].strip().lower() for part in accept.split(",")}


def _reconnect_later(call: ApiCall, error: TimeballError) -> Response:
    """Return a stream that ends at once, in place of a 503.

    An EventSource gives up for good at any status but 200, and reconnects when a stream ends.
    A blank line sets its last event id, so the frame repeats the id that it has sent.
    """
    last = call.request.headers.get(LAST_EVENT_ID)
    frame = f": {error.detail}\nretry: {RECONNECT_MS}\n" + (f"id: {last}\n" if last else "")
    return Response(200, f"{frame}\n".encode(), EVENT_STREAM, _headers(call.services))


def _headers(services: Services) -> dict[str, str]:
    return {**STREAM_HEADERS, APPLIED_INDEX: str(services.applied_index)}


async def _start_position(call: ApiCall) -> Position:
    """Return where the stream starts. Like a read, wait until the node has applied that far."""
    event_log = call.services.event_log
    replica = call.services.replica
    # A browser repeats its first URL when it reconnects, and sends its position in the header.
    last = call.request.headers.get(LAST_EVENT_ID, "")
    text = last or call.query.get("after")
    await wait_until_fresh(call.query, replica)
    if text in (None, "oldest"):  # or the stream would end early, or repeat old events as new
        await call.services.wait_until_caught_up()
    if text is None:
        return behind(event_log.index)
    position = parse_position(text, LAST_EVENT_ID if last else "after")
    if position is None:
        return behind(event_log.oldest)
    if position.entry > replica.applied_index:
        # The client may have got its position from a node that is ahead of this one.
        await replica.read(position.entry, strong=False)
    if position.entry < event_log.oldest:
        raise EventsGone.before(event_log.oldest, event_log.index)
    return position


async def _open(call: ApiCall, follow: bool) -> Stream:
    wanted = parse_event_filter(call.query)
    call.require_access(wanted.queue)
    services = call.services
    position = await _start_position(call)
    limit = services.settings.process.event_streams
    if services.event_log.counts.open >= limit:
        raise Overloaded(
            f"this node has reached its limit of {limit} event streams: use another node, or"
            " raise `event_streams`",
            retry_after_ms=RETRY_MS,
        )
    subscription = _Subscription(call, position, wanted)
    return Stream(subscription.parts(follow), subscription.count_cut_off)


class _Subscription:
    """One client's position in the event log, and its filter."""

    def __init__(self, call: ApiCall, position: Position, wanted: EventFilter) -> None:
        self._event_log = call.services.event_log
        self._reader = EventReader(self._event_log, position)
        self._wanted = wanted
        self._principal = call.principal
        self._visible = call.visible

    async def parts(self, follow: bool) -> AsyncGenerator[bytes]:
        """Yield the stream in parts of bounded size, each produced in bounded time."""
        event_log = self._event_log
        reader = self._reader
        clock = asyncio.get_running_loop().time
        sent_s = -KEEP_ALIVE_S
        # With a key, the loop wakes more often, to notice a revocation.
        idle_s = KEEP_ALIVE_S if self._principal is None else CHECK_INTERVAL_S
        event_log.counts.open += 1
        try:
            while True:
                self._require_valid_key()
                frames = self._next_frames()
                if reader.at_end and (not follow or clock() - sent_s >= KEEP_ALIVE_S):
                    frames.append(b"id: %d\n\n" % reader.read_index)  # a reconnect resumes here
                if frames:
                    sent_s = clock()
                    yield b"".join(frames)
                if not reader.at_end:
                    await asyncio.sleep(0)
                elif not follow:
                    return
                # This node is stopping, so the client must reconnect and go on with another.
                elif event_log.closed:
                    raise StreamBroken
                elif frames:
                    await asyncio.sleep(SPACING_S)
                else:
                    await event_log.wait(idle_s)
        finally:
            event_log.counts.open -= 1

    def _require_valid_key(self) -> None:
        """Cut the stream off if its key is no longer valid. A reconnect then learns the reason."""
        if self._principal is not None:
            try:
                self._principal.revalidate()
            except TimeballError as error:
                raise StreamBroken from error

    def _admits(self, event: LoggedEvent) -> bool:
        queue = event.happening[2]
        visible = self._visible
        # A job that runs a workflow is visible only to a key that has the queues of all its steps.
        if visible is not None and not (visible(queue) and all(map(visible, event.step_queues))):
            return False
        return self._wanted.admits(event.happening)

    def _next_frames(self) -> list[bytes]:
        """Render the next events. Raises StreamBroken if they have been evicted."""
        frames: list[bytes] = []
        size = 0
        for _ in range(EVENTS_PER_ITERATION):
            if self._reader.at_end or size >= PART_BYTES:
                break
            found = self._reader.next()
            if found is None:
                self.count_cut_off()
                raise StreamBroken
            if self._admits(found) and self._wanted.task in (None, found.task):
                frames.append(frame_event(found))
                size += len(frames[-1])
        self._event_log.counts.sent += len(frames)
        return frames

    def count_cut_off(self) -> None:
        """Count a client that is disconnected for being too slow."""
        self._event_log.counts.cut_off += 1


# --- rendering ---------------------------------------------------------------------------------


def frame_event(event: LoggedEvent) -> bytes:
    """Encode one event as a frame."""
    view = event_view(event)
    return b"id: %b\ndata: %b\n\n" % (view.id.encode(), _encode(view))


def event_view(event: LoggedEvent) -> messages.Event:
    """Render an event."""
    # All kinds share one compact tuple, so `token`, `number`, `other_ms` and `who` mean something
    # else for each. The branches below name them.
    what, state, queue, job, nominal_ms, token, number, other_ms, who, why = event.happening
    head: dict[str, Any] = {
        "id": f"{event.entry}-{event.place}",
        "type": TYPES[what],
        "at": render_timestamp(event.log_time_ms),
        "queue": queue,
        "job_id": str(job),
        "reason": why,
        "task": event.task,
    }
    if what == EventKind.ADMIN_ACTION:
        action, _, target = why.partition(" ")
        summary = ""
        if action == AUDITED_AS:
            target, _, summary = target.partition(" ")
        head |= {"job_id": "", "reason": summary}
        return messages.Event(
            **head, key_name=who, action=action, target=target, count=number or None
        )
    if what >= EventKind.WORKFLOW_CREATED:
        head |= {"job_id": str(job or ""), "workflow_id": encode_workflow_id(token)}
        if what < EventKind.WORKFLOW_STEP_RELEASED:
            return messages.Event(**head, name=who, count=number)
        execution_id = encode_execution_id(str(job), nominal_ms) if job else None
        step_state = messages.STEP_STATES[state] if what == EventKind.WORKFLOW_STEP_ENDED else None
        return messages.Event(**head, execution_id=execution_id, step=who, step_state=step_state)
    if what < EventKind.JOB_CREATED:
        return messages.Event(
            **head,
            execution_id=encode_execution_id(str(job), nominal_ms),
            state=None if what in REMOVALS else STATES[state],
            due_at=render_timestamp(other_ms),
            attempt=number or None,
            token=token or None,
            worker=who if what == EventKind.LEASED else "",
            error_type=who if what == EventKind.FAILED else "",
        )
    if what in _WITHOUT_EXECUTION:
        return messages.Event(
            **head,
            name=who,
            count=number,
            first_nominal_at=render_timestamp(other_ms),
            last_nominal_at=render_timestamp(nominal_ms),
        )
    return messages.Event(**head, name=who, version=number)
