"""The enqueues, messages and other changes of a run outside its checkpoints, which a replay skips.

Any task may go on to a durable call, so each one keeps its encoded requests with their results.
Only a durable call hashes and stores them. A replay gets the stored result of a request that has
the same hash, each result once, and with a warning if its exact hash differs.

A worker may die before it has stored a request. So each request has an id that the next attempt
derives again, and by which the cluster recognises the repeat. That attempt may end before it comes
to the request, as when another branch has taken a semaphore first. It then leaves this fact:

    $lost-GENERATION    the token from which the later leases derive their ids
"""

import asyncio
import functools
import hashlib
import logging
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, get_origin

import msgspec
from msgspec import Struct

from timeball.client.api import facts
from timeball.client.api.job_keywords import CREATE_FIELDS
from timeball.client.api.refused_jobs import raise_if_refused, with_refusals
from timeball.client.api.room_waits import lacks_room
from timeball.client.api.running_job import RunningJob, Send
from timeball.client.definitions.named_limits import name_and_key
from timeball.client.durable.base.continued_runs import with_earlier_ids
from timeball.client.durable.base.durable_job import durable_job
from timeball.client.durable.base.read_log import ReadLog
from timeball.client.durable.base.suspension import Snooze
from timeball.client.durable.base.variables import INSIDE, UNCHECKED
from timeball.client.errors import InvalidRequest, Overloaded, TimeballError, from_problem
from timeball.client.messages import (
    SMALL_VALUE_BYTES,
    UNSTATED,
    ApiKeyCreated,
    Checkpoint,
    JobCreated,
    Problem,
)
from timeball.client.messages.base import DERIVED_ID_SUFFIX
from timeball.client.messages.durable import RANDOM_ID_PREFIX
from timeball.client.messages.internal_records import ENQUEUED, LOST
from timeball.client.runtime.running import IN_HOOKS_NOTE
from timeball.client.transport.encoding import encode_request
from timeball.client.transport.scopes import ContextValue
from timeball.client.values.earlier_messages import as_hashed, earlier_encodings
from timeball.client.values.hashes import (
    Canonical,
    Hashes,
    canonical_hashes,
    hash_of,
    hash_of_job,
    inputs_of_job,
)
from timeball.client.values.record_defaults import earlier_forms, note_payload
from timeball.client.values.task_aliases import under_all_names
from timeball.client.values.value_types import encode_message

MAX_ENQUEUES = 10_000
MAX_REQUEST_BYTES = 16 * 1024 * 1024
_MAX_RESULT_BYTES = 512 * 1024
_ITEMS_PER_VALUE = 200
_MIN_SNOOZE_MS = 2_000
_MAX_SNOOZE_MS = 300_000
_EXACT = "$exact"
_CANONICAL = "$canonical"
"""These two are the keys that a stored result has for its other hashes."""
_PLACELESS = "$placeless"
"""The key that a stored result has unless it `has_place`."""
_OTHER = "$result"
"""The key that a stored result has for itself, if it is no struct."""
_FULL = "$full"
"""The key of the last entry of a log that has left out requests."""
_NOT_OPTIONS = ("payload", "queue", "request_id", "task", "steps")
_UNHASHED = ("request_id", "of_task", "caller", "whole_name")
_FIND = "$find"
"""Stands for a method in the entry of an id that `change_found` has looked up."""
_TOO_MANY = (
    f"an earlier run has made over {MAX_ENQUEUES:,} enqueues, messages and other changes, or 16 MiB"
    " of them, outside its checkpoints, so this replay would repeat some. Make them in a"
    " checkpoint's function"
)

_lock = threading.Lock()
_log = logging.getLogger("timeball.worker")


_StoredHashes = tuple[Hashes, Canonical | None]
"""The hashes of a request, and its canonical ones if they differ."""


class _Earlier(Struct, eq=False):
    """A request that an earlier run has made."""

    whole: Canonical
    """Its hashes with all fields."""
    canonical: Canonical
    result: dict[str, Any]
    has_place: bool
    """False if it may have come before calls that are stored earlier, as a hook's does."""


class Enqueues:
    """The log of one call of a handler. Any thread may use it."""

    _sending = 0
    """How many changes all logs of this process have in flight. An estimate is enough."""

    def __init__(self, execution_id: str, checkpoints: Collection[Checkpoint]) -> None:
        self._execution_id = execution_id
        self._stored: defaultdict[int, deque[_Earlier]] = defaultdict(deque)
        self._unmatched: set[_Earlier] = set()
        self._facts: list[str] = []
        """For each earlier request that `has_place`, the name of the fact that has it."""
        self._repeated = 0
        """How many of those this run has asked for."""
        self._placeless: set[int] = set()
        """The hashes of this run's requests that get no place."""
        self._was_full = False
        """Whether an earlier run has made more changes than it could log."""
        self._is_marked_full = False
        self._made: Counter[object] = Counter()
        """How often the run has asked for each change."""
        self._succeeded: Counter[int] = Counter()
        """By the hash of a request, how often it has got a result in this run."""
        self._lost_tokens: dict[str, int] = {}
        self.started_reads = ReadLog(checkpoints) if checkpoints else None
        for checkpoint in checkpoints:
            if checkpoint.name.startswith(LOST):
                self._lost_tokens[checkpoint.name] = checkpoint.value
            elif checkpoint.name.startswith(ENQUEUED):
                for request_hash, result in checkpoint.value:
                    fields = dict(result)
                    if _FULL in fields:
                        self._was_full = True
                        continue
                    whole = Canonical(request_hash, fields.pop(_EXACT, None))
                    canonical = Canonical(*fields.pop(_CANONICAL, whole))
                    has_place = not fields.pop(_PLACELESS, False)
                    earlier = _Earlier(whole, canonical, fields, has_place)
                    self._unmatched.add(earlier)
                    if has_place:
                        self._facts.append(checkpoint.name)
                    # A replay may match a request by either hash, so both lead to it.
                    for each in {whole.hash, earlier.canonical.hash}:
                        self._stored[each].append(earlier)
        self.unstored: deque[tuple[str, bytes | _StoredHashes, Any, bool]] = deque()
        """The method, the request (its hashes, if it is large), the result and `has_place`."""
        self.count = self.in_flight = self._bytes = 0
        self.skipped_batches = 0
        """How many batches have got all their results, refusals included, from earlier runs."""
        self.is_incomplete = False
        """Whether it has reached a limit."""

    def reads(self) -> ReadLog:
        """Return `started_reads`, which a first run creates on first use."""
        with _lock:
            self.started_reads = self.started_reads or ReadLog(())
            return self.started_reads

    @property
    def has_unmatched(self) -> bool:
        """Whether an earlier run has made a change that this one has not asked for."""
        return bool(self._unmatched)

    @property
    def is_behind(self) -> bool:
        """Like `has_unmatched`, for the changes that have a place among the durable calls."""
        return self._repeated < len(self._facts)

    @property
    def latest_fact(self) -> str:
        """The fact up to which this run has repeated those changes, by their count; else ""."""
        return self._facts[self._repeated - 1] if self._repeated else ""

    async def start(
        self,
        method: str,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        send: Send,
        is_transactional: bool,
        blocking: bool,
    ) -> Any:
        """Make a client's call, except for what an earlier run has done."""
        if self.started_reads is not None:
            self.started_reads.note_use(facts.id_in(args, kwargs))
            send = functools.partial(self.started_reads.change, method, send)
        context = durable_job()
        if (step := self._running_step()) is not None:
            # A replay skips the whole function, so its changes need no log.
            ids = {} if is_transactional else self._ids(step, method, args, kwargs)
            return await self._counted(send(args, {**kwargs, **ids}))
        if context.durable is not None:
            context.durable.raise_if_failed()
        ids = {} if is_transactional else self._ids("", method, args, kwargs)

        async def send_new(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
            if self._was_full and not UNCHECKED.get():
                context.start_durable().fail(_TOO_MANY)
            if context.durable is not None:
                await context.durable.before_change(blocking)
            return await self._counted(send(args, {**kwargs, **ids}))

        # A rollback may undo a write to an outbox, so it is not logged. A replay is parked before
        # it repeats one, unless a key makes that harmless.
        if is_transactional:
            # An earlier run may have made it without a transaction.
            if (result := self._take(method, _encode(method, args, kwargs))) is not None:
                return result
            if kwargs.get("idempotency_key"):
                return await send(args, kwargs)
            result = await send_new(args, kwargs)
            self._add_unlogged()
            return result
        # `Suspender` does not force a suspension while this is positive, or the change would go
        # unlogged.
        with _lock:
            self.in_flight += 1
        try:
            # Each job is logged as a `create`, so a replay may batch its jobs differently.
            if method == "create_many":
                jobs = list(args[0] if args else kwargs["jobs"])
                results = await self._start_many(jobs, send_new)
                raise_if_refused(results)
                return results
            request = _encode(method, args, kwargs)
            result = self._earlier_outcome(method, request)
            if result is None and request and self._unmatched:
                result = self._take_earlier_message(method, args, kwargs)
            if isinstance(result, Problem):
                raise from_problem(result)
            if result is None:
                with self._sending_new(method, [request]):
                    self._add(method, request, result := await send_new(args, kwargs))
            return result
        except Overloaded as error:
            is_unwanted = lacks_room(error) and kwargs.get("wait_for_room", True)
            if is_unwanted and self.can_start_over(context):
                # The delay doubles, because each one is as long as the job has waited so far.
                waited_ms = context.delivery.postponed_ms
                _log.info("execution %s waits for room: %s", self._execution_id, error.detail)
                delay_ms = min(max(waited_ms, _MIN_SNOOZE_MS), _MAX_SNOOZE_MS)
                raise Snooze(delay_ms=delay_ms) from None
            raise
        finally:
            with _lock:
                self.in_flight -= 1

    def can_start_over(self, context: RunningJob) -> bool:
        """Whether a job that cannot wait for room in its call may snooze, and repeats no change."""
        if (
            context.delivery.max_attempts < 2
            or context.must_stop
            or context.delivery.batch is not None
        ):
            return False
        # A step's changes are not counted, and a hook may run after the task has done its work.
        if self._running_step() is not None or context.notes.get(IN_HOOKS_NOTE):
            return False
        return not self._succeeded and self.in_flight == 1

    @staticmethod
    async def _counted[T](sending: Awaitable[T]) -> T:
        with _lock:
            Enqueues._sending += 1
        try:
            return await sending
        finally:
            with _lock:
                Enqueues._sending -= 1

    def _ids(
        self, step: str, method: str, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> dict[str, str]:
        """Return the keyword by which the cluster recognises a change of a lost attempt, if any."""
        keyword = "message_id" if facts.of(method).takes == "message" else "request_id"
        if not facts.has_keyword(method, keyword) or kwargs.get(keyword) is not None:
            return {}
        context = durable_job()
        delivery = context.delivery
        is_plain = context.durable is None and delivery.durable is None and not delivery.lost_token
        # A job with an id of its own cannot share a request, which busy plain tasks depend on.
        if method == "create" and is_plain and Enqueues._sending > 0:
            return {}
        change: object = None
        if method == "create_many":
            jobs = args[0] if args else kwargs.get("jobs")
            with suppress(InvalidRequest, TypeError):
                change = hashlib.blake2b(encode_request(jobs)).digest()
        elif request := _encode(method, args, kwargs):
            change = tuple(_hashes(method, msgspec.msgpack.decode(request)))
        if change is None:  # the call itself reports what is invalid
            return {}
        with _lock:
            self._made[step, change] += 1
            number = self._made[step, change]
        token = delivery.lost_token or delivery.token
        # These are made again on purpose, so they get new ids once an attempt has reported.
        may_repeat = step or UNCHECKED.get() or context.notes.get(IN_HOOKS_NOTE)
        if delivery.durable is not None and not may_repeat:
            token = self._lost_tokens.get(f"{LOST}{delivery.durable.generation}", token)
        lease = delivery.idempotency_key, token
        digest = hashlib.blake2b(ascii((lease, step, change, number)).encode(), digest_size=16)
        if keyword == "message_id":
            return {keyword: RANDOM_ID_PREFIX + digest.hexdigest()}
        return {keyword: digest.hexdigest() + DERIVED_ID_SUFFIX}

    async def change_found[T](
        self,
        subject: Sequence[str],
        find: Callable[[], Awaitable[str]],
        change: Callable[[str], Awaitable[T]],
    ) -> T:
        """See `facts.change_found`. If the change fails, the next run looks for the id again."""
        run = durable_job().durable
        if self._running_step() is not None or (run is not None and run.suspension is not None):
            return await change(await find())
        request = _encode(_FIND, subject, {})
        if (earlier := self._take(_FIND, request)) is not None:
            return await change(earlier)
        result = await change(found := await find())
        self._add(_FIND, request, found)
        return result

    def _earlier_outcome(self, method: str, request: bytes) -> Any:
        """Return the result or the `Problem` that an earlier run has got; None for a new one."""
        reads = self.started_reads
        if not (request and reads and reads.has_refusals):
            return self._take(method, request)
        if problem := reads.refusal_of(self._next_refusal(method, request)):
            return problem
        if (result := self._take(method, request)) is not None:
            return result
        return reads.refusal_of(_refusal_key(method, request))  # as earlier releases have stored it

    def _take_earlier_message(
        self, method: str, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Any:
        """Return the result of this message if an earlier release has sent it in another form."""
        if facts.of(method).takes == "message":
            for form in earlier_encodings(_message_in(args, kwargs), kwargs.get("value_type")):
                request = _encode(method, args[:2], {**kwargs, "value": msgspec.Raw(form)})
                if (result := self._take(method, request)) is not None:
                    return result
        return None

    def _next_refusal(self, method: str, request: bytes) -> str:
        """Equal requests may succeed and fail in turn, which a replay repeats in that order."""
        return f"{_refusal_key(method, request)}/{self._succeeded[hash(request)]}"

    def _add_refusal(self, method: str, request: bytes, problem: Problem) -> None:
        if request:
            self.reads().add_refusal(self._next_refusal(method, request), problem)

    @contextmanager
    def _sending_new(self, method: str, requests: Sequence[bytes]) -> Iterator[None]:
        """Keep an error, which the task may catch. Its retry may then precede stored calls."""
        reads = self.started_reads
        is_retry = False
        if reads and reads.has_refusals and all(requests):
            is_retry = all(reads.is_tried_again(self._next_refusal(method, x)) for x in requests)
        if is_retry or UNCHECKED.get() or durable_job().notes.get(IN_HOOKS_NOTE):
            self._placeless.update(map(hash, requests))
        try:
            with ContextValue(UNCHECKED, is_retry or UNCHECKED.get()):
                yield
        except TimeballError as error:
            for request in requests:
                self._add_refusal(method, request, error.problem())
            raise
        except asyncio.CancelledError:
            # They may have arrived, so a replay is parked before one whose repeat could do harm.
            for request in requests:
                if request and _is_deduplicated(method, request):
                    self.reads().allow_retry(self._next_refusal(method, request))
                else:
                    self._add_unlogged()
            raise

    def _add_unlogged(self) -> None:
        """Leave an entry that no replay matches, for a change that cannot be logged.

        A replay then does not take that change for a new one, after a sleep that is left out.
        """
        if not (UNCHECKED.get() or durable_job().notes.get(IN_HOOKS_NOTE)):
            self._add(_FIND, _encode(_FIND, ["$unlogged"], {}), "")

    def _running_step(self) -> str | None:
        """Return the name of the checkpoint whose function is the caller."""
        inside = INSIDE.get()
        return inside[1] if inside and inside[0].execution_id == self._execution_id else None

    def take_unstored(self) -> list[list[tuple[int, Any]]]:
        """Return the values to store."""
        values: list[list[tuple[int, Any]]] = []
        self._bytes = size = 0
        for _ in range(len(self.unstored)):
            method, request, result, has_place = self.unstored.popleft()
            hashes, canonical = _stored_hashes(method, request)
            stored = {**_as_dict(result), _EXACT: hashes.exact}
            if not has_place:
                stored[_PLACELESS] = True
            if canonical:
                stored[_CANONICAL] = list(canonical)
            if (own := len(msgspec.msgpack.encode(stored))) > _MAX_RESULT_BYTES:
                self.is_incomplete = True
                continue
            if not values or len(values[-1]) == _ITEMS_PER_VALUE or size + own > _MAX_RESULT_BYTES:
                values.append([])
                size = 0
            values[-1].append((hashes.hash, stored))
            size += own
        if self.is_incomplete and not self._is_marked_full:
            self._is_marked_full = True
            values.append([(0, {_FULL: True})])
        return values

    async def _start_many(self, jobs: list[Any], send: Send) -> Any:
        requests = [_encode("create", (), _fields_of(job)) for job in jobs]
        known = [self._earlier_outcome("create", request) for request in requests]
        known = [JobCreated("refused", problem=x) if isinstance(x, Problem) else x for x in known]
        places = [place for place, result in enumerate(known) if result is None]
        unsent = [jobs[place] for place in places]
        self.skipped_batches += not unsent
        with self._sending_new("create", [requests[place] for place in places]):
            results = await with_refusals(send([unsent], {})) if unsent else []
        if len(results) != len(places):  # middleware has changed the batch
            return [*filter(None, known), *results]
        for place, result in zip(places, results, strict=True):
            known[place] = result
            self._add("create", requests[place], result)
            if isinstance(result, JobCreated) and result.problem:
                self._add_refusal("create", requests[place], result.problem)
        return known

    def _candidates(self, method: str, decoded: Any) -> Iterator[tuple[_Earlier, bool]]:
        """Yield the earlier requests that match, likeliest first, and whether exactly."""

        def stored_with(own: Hashes) -> Iterator[tuple[_Earlier, bool]]:
            for each in list(self._stored.get(own.hash, ())):
                if each.whole.hash == own.hash:
                    yield each, each.whole.exact in (None, own.exact)

        hashes_of = functools.partial(_hashes, method)
        yield from stored_with(whole := hashes_of(decoded))
        own = canonical_hashes(decoded, hashes_of) or Canonical(*whole)
        for each in list(self._stored.get(own.hash, ())):
            if own.matches(each.canonical):
                yield each, each.canonical.exact in (None, own.exact)
        if not self._stored.get(whole.hash):
            # A deploy may have given an argument's class a new field.
            for form in earlier_forms(decoded):
                yield from stored_with(hashes_of(form))

    def _take(self, method: str, request: bytes) -> Any:
        stored = None
        forms = _forms_of(request) if self._unmatched and request else ()
        for each, is_exact in (x for form in forms for x in self._candidates(method, form)):
            if is_exact:
                stored = each
                break
            stored = stored or each
        else:  # no stored request is exactly this one
            if stored is None:
                return None
            if not UNCHECKED.get():
                durable_job().warn(
                    f"a replay has called {_shown(method)} with another date, time, "
                    "float or option than an earlier run. The earlier call stands, and this one "
                    "was not made. Get such values from a checkpoint, or make the call in a "
                    "checkpoint that has them in its name. If the difference does not matter, "
                    "make it inside `with run.unchecked():`"
                )
        self._unmatched.remove(stored)
        with _lock:
            self._repeated += stored.has_place
        self._succeeded[hash(request)] += 1
        for key in {stored.whole.hash, stored.canonical.hash}:
            self._stored[key].remove(stored)
        if method == "create_api_key":
            durable_job().warn(
                "a replay gets an API key without its secret, which is never stored; create the "
                "key and pass it on in one checkpoint's function"
            )
        return msgspec.convert(stored.result.get(_OTHER, stored.result), _result_type(method))

    def _add(self, method: str, request: bytes, result: Any) -> None:
        is_refused = getattr(result, "status", "") == "refused"
        kind = _result_type(method)
        # A replay decodes the result by the method's type, so another one, as
        # from middleware, cannot be stored.
        if not request or is_refused or type(result) is not (get_origin(kind) or kind):
            return
        self.count += 1
        self._succeeded[hash(request)] += 1
        # A large request is hashed at once, so that the log does not keep it in memory.
        is_large = len(request) > SMALL_VALUE_BYTES
        self._bytes += 0 if is_large else len(request)
        if self.count > MAX_ENQUEUES or self._bytes > MAX_REQUEST_BYTES:
            self.is_incomplete = True
        else:
            kept = _stored_hashes(method, request) if is_large else request
            self.unstored.append((method, kept, result, hash(request) not in self._placeless))


def _forms_of(request: bytes) -> Iterator[Any]:
    """Yield a request, and what it was with a task's earlier name or an earlier run's ids."""
    context = durable_job()
    for form in under_all_names(msgspec.msgpack.decode(request)):
        yield from with_earlier_ids(form, context.delivery, context.notes)


def _shown(method: str) -> str:
    return facts.of(method).shown_as or method


def _result_type(method: str) -> Any:
    return str if method == _FIND else facts.result_type(method)


def _refusal_key(method: str, request: bytes) -> str:
    decoded = msgspec.msgpack.decode(request)
    # The hash of a job leaves out its options, but a refusal is about this key.
    key = decoded[-1].get("idempotency_key")
    return str(hash_of(method, [_hashes(method, decoded).hash, key]))


def _is_deduplicated(method: str, request: bytes) -> bool:
    """Whether the cluster recognises a repeat. A message's idempotency key names its recipient."""
    options = msgspec.msgpack.decode(request)[-1]
    if method in ("create", "create_workflow"):
        return bool(options.get("idempotency_key"))
    return bool(options.get("message_id"))


def _as_dict(result: Any) -> dict[str, Any]:
    if isinstance(result, ApiKeyCreated):  # a job's readers can read its checkpoints
        result = msgspec.structs.replace(result, key=None)
    plain = msgspec.to_builtins(result)
    return plain if isinstance(plain, dict) else {_OTHER: plain}


def _fields_of(job: object) -> dict[str, Any]:
    return msgspec.structs.asdict(job) if isinstance(job, msgspec.Struct) else {}


def _options(fields: Mapping[str, Any]) -> msgspec.Raw:
    if derived := fields.get("derived"):
        # A deploy may add these. Before it, a whole job had their defaults, and a call's keywords
        # lacked them.
        is_whole = fields.keys() >= set(CREATE_FIELDS)
        unstated = {name: UNSTATED[name] if is_whole else None for name in derived}
        fields = {**fields, **unstated, "derived": ()}
    with suppress(InvalidRequest):  # the call itself may still accept them
        # Options without a value are left out, so a new optional field changes no stored hash.
        given = {name: each for name, each in fields.items() if each and name not in _NOT_OPTIONS}
        return msgspec.Raw(encode_request(given))
    return msgspec.Raw(encode_request({}))


def _encode(method: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
    """Copy what identifies a request, which its caller may change later; b"" if it is invalid."""
    request: object
    note_payload(kwargs.get("payload"))
    with suppress(InvalidRequest, TypeError):
        if method == "create":
            request = [kwargs.get("queue") or "default", kwargs.get("payload"), _options(kwargs)]
        elif method == "create_workflow":
            steps = args[0] if args else kwargs.get("steps")
            jobs = map(_fields_of, steps.values() if isinstance(steps, Mapping) else ())
            listed = [[each.get("queue"), each.get("payload"), _options(each)] for each in jobs]
            request = [listed, _options(kwargs)]
        else:
            if facts.of(method).takes == "message":
                args, kwargs = with_encoded_message(args, kwargs)
                kwargs = {**kwargs, "value": as_hashed(msgspec.msgpack.decode(kwargs["value"]))}
            if method == "send_or_start":  # the key names the recipient, whatever would start it
                job = _fields_of(args[0] if args else kwargs.get("job"))
                args = [job.get("queue"), job.get("idempotency_key"), *args[1:]]
                kwargs = {k: v for k, v in kwargs.items() if k not in ("job", "aliases")}
            if facts.of(method).takes == "limit" and (
                limit := args[0] if args else kwargs.get("limit")
            ):
                args = [*name_and_key(limit, kwargs.get("key", msgspec.UNSET)), *args[1:]]
                kwargs = {k: v for k, v in kwargs.items() if k not in ("limit", "key")}
            given = {
                k: v for k, v in kwargs.items() if k not in _UNHASHED and v is not msgspec.UNSET
            }
            request = [*args, given]
        return encode_request(request)
    return b""


def with_encoded_message(
    args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Return the arguments of a send with the message as it travels. Raises like the send."""
    others = {name: each for name, each in kwargs.items() if name not in ("value", "value_type")}
    encoded = encode_request(encode_message(_message_in(args, kwargs), kwargs.get("value_type")))
    return args[:2], {**others, "value": msgspec.Raw(encoded)}


def _message_in(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    return args[2] if len(args) > 2 else kwargs.get("value")


def _stored_hashes(method: str, request: bytes | _StoredHashes) -> _StoredHashes:
    if isinstance(request, tuple):
        return request
    decoded = msgspec.msgpack.decode(request)
    hashes_of = functools.partial(_hashes, method)
    return hashes_of(decoded), canonical_hashes(decoded, hashes_of)


def _hashes(method: str, decoded: Any) -> Hashes:
    if method == "create":
        return Hashes(hash_of_job(*decoded[:2]), _exact_hash_of_job(*decoded[1:]))
    if method == "create_workflow":
        jobs, options = decoded
        exact = _digest([[_exact_hash_of_job(*job[1:]) for job in jobs], options])
        return Hashes(hash_of(method, [hash_of_job(*job[:2]) for job in jobs]), exact)
    return Hashes(hash_of(method, decoded), _digest(decoded))


def _exact_hash_of_job(payload: Any, options: dict[str, Any]) -> int:
    return _digest([inputs_of_job(payload), options])


def _digest(decoded: Any) -> int:
    """Hash all of a request, also one that is too large for `hash_of`."""
    with suppress(TypeError):  # only keys that are strings can be sorted
        return hash_of("", [msgspec.msgpack.encode(decoded, order="sorted")])
    return hash_of("", [msgspec.msgpack.encode(decoded)])
