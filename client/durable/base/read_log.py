"""What a run has learned about other jobs, so that its replay does not depend on their retention.

Reads stay live, because a task may poll. The log keeps the latest answer to each, and how often the
task had asked by then. It is used only once the cluster no longer finds the job:

    the call                                          gets
    a read that the task had made before its wait     the latest answer
    a handle's further read, if the job had ended     that answer too
    a change, such as a cancel or a message           what it gets from a job that has ended
    any other new lookup or read                      `NotFound`, with which a polling loop ends

A read is new once the replay has made its latest stored call. Before that, the log may lack its
count: `Snooze` resets the counts, and earlier releases did not count every read.

An error of a change that a wait has followed stands too, so that a replay takes the same path.
See `start_over` for the exceptions. The log answers nothing about an id that one run has both found
and missed, because that task asks several clusters.

    $learned-…    answers by key (see `messages.learned`); a later record replaces those whose
                  answers it takes over, and an empty one closes the log
"""

import threading
from collections import Counter
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import suppress
from functools import cached_property
from typing import Any

import msgspec
from msgspec.msgpack import decode, encode

from timeball.client import messages
from timeball.client.api.base import job_id_of
from timeball.client.api.facts import BY_HANDLE, LOGGED, JobExpired, as_logged, id_in
from timeball.client.api.running_job import Read, Send
from timeball.client.definitions.sensitive import names_in
from timeball.client.durable.base.durable_job import durable_job
from timeball.client.durable.base.variables import INSIDE
from timeball.client.errors import NotFound
from timeball.client.messages import Checkpoint, Problem, learned
from timeball.client.messages.durable import INTERRUPTED
from timeball.client.messages.internal_records import ENQUEUED, HANDLES_KEY, LEARNED, is_internal
from timeball.client.messages.learned import StoredAnswer

KEEP_IT = (
    "To keep a job's outcome, start the job with `run.call`, wait for it before the long wait, or "
    "give its queue a longer `archive_keep`"
)
MAX_ANSWER_BYTES = 512 * 1024
MAX_BYTES = 4 * 1024 * 1024
_MAX_COUNTED = 100_000
_POLL_LOOKUPS = 4
"""A task that looks a job up this often without using it only asks whether the job exists."""
_SMALL_RECORD_BYTES = 4 * 1024
_INLINE_BYTES = 32 * 1024
"""A record with more than this in answers may be moved to an object store."""
_FINAL_STATES = ("succeeded", "cancelled", "skipped")  # a dead letter may be replayed
_REFUSED = "refused "
_MISSED = "missed "
_ELSEWHERE = " elsewhere"
_GONE = "gone "
"""Before a key: its answer has the number of the first read that was new, and found no job."""
_AS_ENDED: Mapping[str, Callable[[str], object]] = {
    "cancel": lambda x: messages.JobCancelled(job_id_of(x), "finished"),
    "cancel_workflow": lambda x: messages.WorkflowChanged(x, "unchanged"),
    "pause_execution": lambda x: messages.PauseChanged(x, "finished"),
    "resume_execution": lambda x: messages.PauseChanged(x, "finished"),
    **dict.fromkeys(("_cancel_by_handle", "reschedule", "run_now"), lambda _: False),
}
"""What these changes return for a job that has ended, given its id."""
_NEED_LIVE_JOB = (
    "send_message",
    "send_request",
    "update_job",
    "end_sleep",
    "cancel_execution",
    "retry_execution",
    "retry_workflow",
    "pause_job",
    "resume_job",
    "skip",
    "unskip",
    "trigger_job",
    "backfill_job",
)

_LIFTED = StoredAnswer(0, False, b"")
"""Replaces a stored refusal, and `refusal_of` ignores it."""


class ReadLog:
    """The answers of one call of a handler, and of the earlier runs. Any thread may use it."""

    def __init__(self, checkpoints: Iterable[Checkpoint]) -> None:
        self._records: dict[str, dict[str, StoredAnswer]] = {}
        self._earlier: dict[str, StoredAnswer] = {}
        self._asked: Counter[str] = Counter()
        self._lookups: Counter[str] = Counter()
        """By job, the lookups since the task last read or changed it."""
        self._unstored: dict[str, StoredAnswer] = {}
        self._growing: dict[str, tuple[int, _Items]] = {}
        """The iterators that have advanced since the last record."""
        self._awaited: dict[str, str] = {}
        """By execution, the final state that a stored wait has seen."""
        self.is_closed = False
        """Whether it stores no more, because the task's own checkpoints have needed the room."""
        self._latest_call = ""
        """The name of the task's latest stored call."""
        self._lock = threading.Lock()
        has_waited = False
        for each in reversed(list(checkpoints)):
            if not (self._latest_call or is_internal(each.name)):
                self._latest_call = each.name
            has_waited |= each.kind != "value" and not is_internal(each.name)
            if each.name.startswith(LEARNED) and each.value:
                answers = _unpacked(each.value, has_waited)
                self._records = {each.name: answers} | self._records
                self._earlier = answers | self._earlier
            elif each.name.startswith(LEARNED):
                self.is_closed = True
            elif each.child_id and (state := _state_seen_by(each)) in _FINAL_STATES:
                self._awaited[each.child_id] = state
        self._latest = dict(self._earlier)
        self._bytes = _size(self._latest)

    # --- reads -------------------------------------------------------------------------------

    async def read(self, read: Read, send: Callable[[], Awaitable[Any]]) -> Any:
        """Return what the cluster answers, or else what it has answered."""
        number = self._number_of(read)
        try:
            value = await as_logged(send)
        except NotFound as error:
            return decode(self._recall(read, number, error), type=read.kind)
        if number is not None:
            self._add(read.key, number, value)
            if _MISSED + read.key in self._asked:
                self._add(read.id + _ELSEWHERE, 0, True)
        has_ended = isinstance(value, messages.ExecutionView) and value.state in _FINAL_STATES
        if has_ended and INSIDE.get() is None:  # any read of it tells the state of its handle
            self._add(Read(read.id, "state", str).key, 0, value.state)
        return value

    async def iterate(self, read: Read, items: AsyncIterator[Any]) -> AsyncGenerator[Any]:
        """Like `read`, for an iterator. Its reader may wait, or stop, after any item."""
        number = self._number_of(read)
        seen = _Items()
        self._keep_items()
        while not seen.is_whole:
            try:
                found = [await as_logged(items.__anext__)]
            except StopAsyncIteration:
                found = []
                seen.is_whole = True
            except NotFound as error:
                answer = self._recall(read, number, error)
                earlier, is_whole = decode(answer, type=tuple[list[msgspec.Raw], bool])
                for each in earlier[seen.count :]:
                    yield decode(each, type=read.kind)
                if not is_whole:
                    raise _expired(read.id, error) from None
                return
            if number is not None:
                seen.extend(found)
                self._growing[read.key] = number, seen
            for each in found:
                yield each

    def _number_of(self, read: Read) -> int | None:
        """A replay skips checkpoints, and a call that is part of another needs no own answer."""
        is_full = len(self._asked) >= _MAX_COUNTED and read.key not in self._asked
        # `INSIDE` is set while a checkpoint's function runs.
        if _is_part(read) or is_full or INSIDE.get():
            return None
        if not read.is_constant:
            self.note_use(read.id)
        elif read.kind is bool:
            # This read is a lookup: `facts.is_own` asks whether an id belongs to a task.
            self._lookups[job_id_of(read.id)] += 1
        return self._count(read.key)

    def note_use(self, given: str) -> None:
        """Record that the task reads or changes a job, also in a replay."""
        self._lookups.pop(job_id_of(given), None)

    def _count(self, key: str) -> int:
        with self._lock:
            self._asked[key] += 1
            return self._asked[key]

    def _add(self, key: str, number: int, value: Any) -> None:
        """Keep an answer, unless it is too large or has sensitive arguments."""
        if isinstance(value, messages.JobView) and names_in(value.payload):
            return
        is_reply = isinstance(value, messages.RequestView) and value.status == "replied"
        state = value if isinstance(value, str) else getattr(value, "state", "")
        with suppress(TypeError, ValueError, OverflowError):  # a test double may return anything
            self._keep(key, StoredAnswer(number, is_reply or state in _FINAL_STATES, encode(value)))

    def _recall(self, read: Read, number: int | None, error: NotFound) -> bytes:
        if read.id + _ELSEWHERE in self._earlier:
            raise error
        if _is_part(read) and not BY_HANDLE.get():
            raise error  # the call that it is part of recalls its own answer, unless that is new
        if self._is_new(read, number):
            if number is not None and _GONE + read.key not in self._latest:
                self._add(_GONE + read.key, number, True)
            if read.kind is bool:
                raise NotFound(str(error)) from None  # `is_own` takes `JobExpired` for a yes
            raise _expired(read.id, error) from None
        if read.what == "state" and read.id in self._awaited:
            return encode(self._awaited[read.id])
        answer = self._earlier.get(read.key)
        if not answer and (row := self._earlier.get(f"{read.id} row")):  # its id in an outbox
            answer = self._earlier.get(f"{decode(row.value)} {read.what}")
        if answer and (answer.is_final or (number is not None and number <= answer.asked)):
            return answer.value
        if answer and read.is_constant:
            # The stored yes would make a loop that waits for the job to vanish poll for ever.
            if read.kind is bool and self._was_polling(read.id):
                raise NotFound(str(error)) from None  # `is_own` takes `JobExpired` for a yes
            return answer.value
        if number is not None and not answer:
            self._count(_MISSED + read.key)
            if read.key in self._latest:
                self._add(read.id + _ELSEWHERE, 0, True)
        if self.knows(read.id) and not error.job_id:
            raise _expired(read.id, error) from None
        raise error

    def _is_new(self, read: Read, number: int | None) -> bool:
        """Whether the task looks up a job that it knew by its id, and replays no read."""
        # A task may read `job.result()` both before and after a long wait. But a lookup by id must
        # learn that the job is gone: a loop may wait for that, or the job was erased.
        if BY_HANDLE.get() or read.what == "row" or not self.knows(read.id):
            return False
        if number is None:
            return INSIDE.get() is not None  # a checkpoint's function is never replayed
        if (answer := self._earlier.get(read.key)) and number <= answer.asked:
            return False
        if gone := self._earlier.get(_GONE + read.key):
            return number >= gone.asked
        durable = durable_job().durable
        return not self._latest_call or (durable is not None and self._latest_call in durable.made)

    def _was_polling(self, given: str) -> bool:
        if self._lookups[job_id_of(given)] >= _POLL_LOOKUPS:
            return True
        state = self._earlier.get(Read(given, "state", str).key)
        return state is not None and not (state.is_final or given in self._awaited)

    def _keep_items(self) -> None:
        for key in list(self._growing):
            if growing := self._growing.pop(key, None):
                self._add(key, growing[0], (growing[1].encoded, growing[1].is_whole))

    def _keep(self, key: str, answer: StoredAnswer) -> None:
        with self._lock:
            old = self._latest.get(key)
            if old and old.value == answer.value and old.asked >= answer.asked:
                return
            growth = len(answer.value) - (len(old.value) if old else -len(key))
            if len(answer.value) <= MAX_ANSWER_BYTES and self._bytes + growth <= MAX_BYTES:
                self._bytes += growth
                asked = max(answer.asked, old.asked if old else 0)
                self._latest[key] = self._unstored[key] = answer._replace(asked=asked)

    # --- changes -----------------------------------------------------------------------------

    async def change(
        self, method: str, send: Send, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Any:
        """Make a change. A known job that is gone counts as ended."""
        try:
            return await send(args, kwargs)
        except NotFound as error:
            given = id_in(args, kwargs)
            if error.job_id or not self.knows(given):  # the former names a job that exists
                raise
            if method in _AS_ENDED:
                return _AS_ENDED[method](given)
            if method in _NEED_LIVE_JOB:
                raise _expired(given, error) from None
            raise

    @cached_property
    def has_refusals(self) -> bool:
        """Whether `refusal_of` may find one."""
        return any(key.startswith(_REFUSED) for key in self._earlier)

    def refusal_of(self, request: str) -> Problem | None:
        """Return why the cluster has refused a request before a wait; each refusal once."""
        answer = self._earlier.get(f"{_REFUSED}{request} {self._asked[request] + 1}")
        if answer is None or not answer.value:
            return None
        self._count(request)
        return decode(answer.value, type=Problem)

    def is_tried_again(self, request: str) -> bool:
        """Whether the next refusal of a request has been lifted."""
        return f"{_REFUSED}{request} {self._asked[request] + 1}" in self._earlier

    def add_refusal(self, request: str, problem: Problem) -> None:
        self._add(f"{_REFUSED}{request} {self._count(request)}", 0, problem)

    def allow_retry(self, request: str) -> None:
        """Record a request without an outcome as a refusal that is already lifted."""
        self._keep(f"{_REFUSED}{request} {self._count(request)}", _LIFTED)

    def keeps_refusal(self) -> bool:
        """Whether this run or an earlier one has got a refusal that still stands."""
        with self._lock:
            return any(key.startswith(_REFUSED) and x.value for key, x in self._latest.items())

    def has_affirmed(self, prefix: str) -> bool:
        """Whether an earlier run has got a yes to a read whose key begins like this."""
        yes = encode(True)
        return any(key.startswith(prefix) and x.value == yes for key, x in self._earlier.items())

    def knows(self, given: str) -> bool:
        """Whether an earlier run has read, created, changed or awaited this job or workflow."""
        if not (given and given.isascii()) or given + _ELSEWHERE in self._earlier:
            return False
        # A search of the encoded bytes finds an id at any depth of the stored responses and
        # handles.
        return any(encode(each) in self._known_ids for each in (given, job_id_of(given)))

    @cached_property
    def _known_ids(self) -> bytes:
        table = durable_job().delivery.durable
        stored: Sequence[Checkpoint] = table.checkpoints if table else ()
        ids = [key.partition(" ")[0] for key in self._earlier] + [x.child_id for x in stored]
        ids += [decode(x.value) for key, x in self._earlier.items() if key.endswith(" row")]
        values = [
            each.value
            for each in stored
            if each.name.startswith(ENQUEUED)
            or (isinstance(each.value, dict) and HANDLES_KEY in each.value)
        ]
        return encode([[job_id_of(each) for each in ids if each], values])

    # --- storing -----------------------------------------------------------------------------

    def start_over(self, is_snooze: bool) -> bool:
        """Let the next run repeat what was refused. After `Snooze`, its reads are further ones.

        Call this when the task itself asks for another try. Return whether a record is outdated.
        """
        self._keep_items()
        with self._lock:
            changed = {}
            for key, each in self._latest.items():
                if key.startswith(_REFUSED) and each.value:
                    changed[key] = _LIFTED
                elif is_snooze and each.asked and not each.is_final:
                    changed[key] = each._replace(asked=0)
            self._latest |= changed
            self._unstored |= changed
            stored = (pair for record in self._records.values() for pair in record.items())
            return any(changed.get(key, each) != each for key, each in stored)

    def take_unstored(self, new_name: Callable[[], str]) -> list[tuple[str, str, list[str]]]:
        """Return the name and the value of each record to store, and the records that it drops."""
        self._keep_items()
        with self._lock:
            if self.is_closed or not self._unstored:
                return []
            keys = dict.fromkeys(self._unstored)
            self._unstored = {}
            dropped = [
                name
                for name, record in self._records.items()
                if _size(record) < _SMALL_RECORD_BYTES or not record.keys().isdisjoint(keys)
            ]
            for name in dropped:
                keys |= dict.fromkeys(self._records.pop(name))
            answers = {key: self._latest[key] for key in keys}
            parts = list(_split(answers))
            # An erase must find the runs that have copied a job, but a node cannot read a record in
            # an object store. So the ids go into a small record too.
            if _size(answers) > _INLINE_BYTES and (index := learned.index_of(answers)):
                self._latest |= index
                parts.append(index)
            records = {new_name(): part for part in parts}
            self._records |= records
            *_, last = records
            # Only the last record drops the old ones, so no answer is lost between the writes.
            return [
                (name, learned.packed(x), dropped if name == last else [])
                for name, x in records.items()
            ]


def _is_part(read: Read) -> bool:
    # `LOGGED` is set while an outer call, which the log has already seen, makes further requests.
    return LOGGED.get() is durable_job() and not read.is_constant


def _expired(given: str, error: NotFound) -> JobExpired:
    if isinstance(error, JobExpired):
        return error
    return JobExpired(
        f"{error}. The task knew {given} before it waited, and a job that has ended expires from "
        f"the history. {KEEP_IT}"
    )


def _state_seen_by(wait: Checkpoint) -> str:
    if wait.error and wait.error.error_type != INTERRUPTED:
        return wait.error.state
    return "succeeded" if wait.status == "done" else ""


def _size(answers: Mapping[str, StoredAnswer]) -> int:
    return sum(len(key) + len(each.value) for key, each in answers.items())


def _split(answers: Mapping[str, StoredAnswer]) -> Iterator[dict[str, StoredAnswer]]:
    record: dict[str, StoredAnswer] = {}
    size = 0
    for key, each in answers.items():
        if record and size + _size({key: each}) > MAX_ANSWER_BYTES:
            yield record
            record = {}
            size = 0
        record[key] = each
        size += _size({key: each})
    yield record


def _unpacked(text: str, has_waited: bool) -> dict[str, StoredAnswer]:
    """A retry makes a refused request again, unless a wait has followed the refusal."""
    answers = learned.unpacked(text)
    for key in [key for key in answers if key.startswith(_REFUSED)]:
        if (refusal := answers.pop(key)).is_final or has_waited:
            answers[key] = refusal._replace(is_final=True)
    return answers


class _Items:
    """The items that an iterator has yielded, as long as they fit into an answer."""

    def __init__(self) -> None:
        self.encoded: list[msgspec.Raw] = []
        self.size = self.count = 0
        self.is_whole = False

    def extend(self, items: Sequence[object]) -> None:
        """Copy items, which their reader may change."""
        self.count += len(items)
        if self.size > MAX_ANSWER_BYTES:
            return
        for item in items:
            raw = msgspec.Raw(encode(item))
            self.encoded.append(raw)
            self.size += len(raw)
