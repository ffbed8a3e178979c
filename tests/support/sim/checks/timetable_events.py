"""Events recorded about timetables, in addition to the history that `bench` checks."""

from timeball.bench.verify.history import Event
from timeball.client.messages import JobExplained, Timetable

QUEUE = "kept"
"""The queue that is reserved for the timekeepers' jobs."""


class Requested(Event, frozen=True, kw_only=True, tag="timetable_asked"):
    """A timekeeper is about to send a request. The time is that of the slowest clock."""

    number: int
    """Sequence number of the source's requests."""
    action: str
    """put, create, update, pause, resume, skip, unskip, trigger, backfill or cancel."""
    line: int
    """Sequence number of the source's timetables."""
    judge_us: int
    """The checkers' clock at that moment."""
    named: bool = False
    """Whether the timetable has a name, which is the source's."""
    job_id: str = ""
    payload: int | None = None
    """A payload that is unique to this request within the run."""
    schedule: Timetable | None = None
    if_version: int | None = None
    catch_up: bool = False
    """A resume that catches up."""
    request_id: str = ""
    start_ms: int = 0
    until_ms: int = 0
    """The range of a backfill, or the end of a pause."""
    again: bool = False


class Responded(Event, frozen=True, kw_only=True, tag="timetable_told"):
    """The response to a timekeeper's request, timed by the checkers' clock."""

    number: int
    status: str
    """The status in the response, or the HTTP status of a problem."""
    doubtful: bool
    """Whether it is a rejection after a lost attempt, which may still have been applied."""
    job_id: str = ""
    version: int = 0
    executions: tuple[str, ...] = ()
    """The executions that a trigger or a backfill created."""


class PayloadDelivered(Event, frozen=True, kw_only=True, tag="handed"):
    """A worker received the payload of a timekeeper's job with a lease."""

    execution_id: str
    token: int
    attempt: int
    payload: int
    due_ms: int


class Explained(Event, frozen=True, kw_only=True, tag="explained"):
    """The cluster's explanation of a timetable, some time after the last fault."""

    answer: JobExplained
    payload: int
    created_ms: int
