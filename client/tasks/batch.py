"""`BatchTask`: a function that takes a list, and whose jobs each have one of its items.

It is a task of one item. A job that arrives alone runs like any other, as a list of one. For a call
with several jobs, see `handlers.batches`.
"""

import copy
import functools
import inspect
import os
from annotationlib import Format, ForwardRef
from collections.abc import (
    Callable,
    Collection,
    Coroutine,
    Generator,
    Iterator,
    Mapping,
    Sequence,
    ValuesView,
)
from contextlib import AsyncExitStack, contextmanager, suppress
from datetime import timedelta
from functools import partial, reduce
from itertools import islice
from types import MappingProxyType
from typing import Any, Protocol, Union, overload

import msgspec

from timeball.client.api.sync_client import run_sync
from timeball.client.durable.base.suspension import Snooze
from timeball.client.handlers.batches import (
    DIAGNOSIS_NOTE,
    OUTCOMES_NOTE,
    MixedBatch,
    Outcomes,
    diagnose,
    failing_with,
    snooze_if_told_to_wait,
)
from timeball.client.handlers.context import CURRENT, MASKER_NOTE, ExecutionContext, mark_sensitive
from timeball.client.handlers.error_groups import unwrap_snooze
from timeball.client.handlers.executors import RunIn, is_async
from timeball.client.handlers.outcomes import ResultNotStored, encode_result
from timeball.client.handlers.run_hooks import TaskRun, closing_hooks, logging_errors
from timeball.client.handlers.service_errors import mark_retry_after
from timeball.client.hooks.around import enter_async, enter_blocking
from timeball.client.hooks.registry import AsyncCaller, Hook, call_blocking
from timeball.client.messages import MAX_BATCH, MAX_DELAY_MS, Batch
from timeball.client.messages.tasks import batch_key
from timeball.client.messages.validation import suggestion
from timeball.client.runtime.running import BATCH_NOTE
from timeball.client.runtime.signatures import signature_of
from timeball.client.tasks.definition import Task
from timeball.client.tasks.endings import reaction_arguments
from timeball.client.tasks.envelope import envelope_of
from timeball.client.tasks.step_arguments import decode_with_parents, read_parents
from timeball.client.tasks.tenants import TenantArgument
from timeball.client.values.annotations import Unresolved, fields_of, members, resolve
from timeball.client.values.equality import own_verdict
from timeball.client.values.numpy_values import is_array_class
from timeball.client.values.plain import copy_plain
from timeball.client.values.value_types import item_type
from timeball.client.workflows.steps import INPUTS

_REORDERED = (
    "it has reordered its list, so nothing says which result is whose; sort a copy, and return the "
    "results in the order in which the items came"
)


class BatchTask[T, R](Task[[T], R]):
    """The task of `App.batch`. `enqueue` takes one item, and its job has that item's result."""

    def __init__(
        self, function: Callable[..., Any], batch: Batch, per: Sequence[str], **settings: Any
    ) -> None:
        name = settings["name"]
        settings["options"] = {**settings["options"], "batch": batch}
        super().__init__(_for_one_item(function, name), **settings)
        self._of_list = function
        (self._argument,) = self._parameters.signature.parameters
        self._per = [path.split(".") for path in per]
        self.batch_per = tuple(f"{self._argument}.{path}" for path in per)
        item = self._parameters.kind_so_far(self._argument)
        fields = fields_of(item)
        for first, *_ in self._per:
            if fields is not None and first not in fields and not hasattr(item, first):
                raise TypeError(
                    f"task {name!r}: batches are per {first!r}, but its items have no such "
                    f"field{suggestion(first, fields)}"
                )

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Call the function directly with a list, without creating jobs."""
        self._check_direct_call()
        return self._of_list(*args, **kwargs)

    def _tenant_argument(self, path: str, *, is_own: bool) -> TenantArgument | None:
        """A batch task has one argument, so `tenant` names a field of its items, like `per`."""
        (argument,) = self._parameters.signature.parameters
        item = self._parameters.kind_so_far(argument)
        fields = fields_of(item)
        first = path.partition(".")[0]
        if fields is None or first in fields or hasattr(item, first):
            return TenantArgument(self.name, f"{argument}.{path}", is_optional=not is_own)
        if is_own:
            raise TypeError(
                f"task {self.name!r}: its tenant is {first!r}, but its items have no such "
                f"field{suggestion(first, fields)}"
            )
        return None

    def _call_options(
        self, options: Mapping[str, Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Mapping[str, Any]:
        item = args[0] if args else kwargs.get(self._argument)
        return self._with_key(super()._call_options(options, args, kwargs), item)

    def _step_options(
        self, options: dict[str, Any], sent: Mapping[str, Any], later: Collection[str]
    ) -> Mapping[str, Any]:
        if self._per and later:
            raise TypeError(
                f"{self.name}: its batches are per a field of the item, which is another step's "
                "output and so not known yet; enqueue it from that step with context.follow_up"
            )
        return self._with_key(super()._step_options(options, sent, later), sent.get(self._argument))

    def _with_key(self, options: Mapping[str, Any], item: object) -> Mapping[str, Any]:
        if not self._per or (batch := options.get("batch")) is None:
            return options
        try:
            # The submitter computes the key, because the cluster cannot read an item in the store.
            values = [reduce(_field, path, item) for path in self._per]
            key = batch_key(values, bool(self.sensitive))
        except (AttributeError, LookupError, TypeError, UnicodeError) as error:
            raise TypeError(
                f"{self.name}: each item needs a string, a number or similar data in "
                f"{', '.join(map('.'.join, self._per))}, which its batches are per ({error!r})"
            ) from None
        return {**options, "batch": Batch(batch.size, wait_ms=batch.wait_ms, key=key)}

    def _handler(self, run_in: RunIn | None) -> Callable[[ExecutionContext], Any]:
        alone = super()._handler(run_in)
        return partial(_handle_async if is_async(self.function) else _handle_plain, self, alone)

    async def _handle_call(self, call: ExecutionContext, blocking: bool) -> None:
        """Call the function for the jobs of `call`, each between its hooks."""
        jobs: list[ExecutionContext] = call.notes[BATCH_NOTE]
        outcomes: Outcomes = {}
        # `end_call` reads these also if this raises. Jobs without one get smaller calls.
        call.notes[OUTCOMES_NOTE] = outcomes
        hooks = _JobHooks(self, jobs, blocking)
        live = []
        items = []
        try:
            for job in jobs:
                try:
                    if hooks.runs:
                        await hooks.before(job)
                    args = self._simple.decode(job.delivery.payload)
                    items.append((args or await self._decode(job, blocking))[self._argument])
                    live.append(job)
                except (Exception, Snooze) as error:  # noqa: BLE001 (it is that job's outcome)
                    outcomes[job.token] = error
            results = await self._results(call, live, items, blocking) if live else []
        except BaseException as error:
            outcomes |= _outcomes_of_error(error, call, live)
            if not isinstance(error, GeneratorExit):  # the event loop has been closed
                await hooks.after(outcomes, error)
            raise
        for job, result in zip(live, results, strict=True):
            has_more = job.must_stop or job.follow_ups is not None
            if has_more and not isinstance(result, BaseException):
                try:
                    await _finish(job, blocking)
                except Exception as error:  # noqa: BLE001 (the other jobs must not run again)
                    outcomes[job.token] = error
                    continue
            outcomes[job.delivery.token] = None if result is None else self._outcome(result, job)
            if hooks.runs and not isinstance(result, BaseException):
                hooks.runs[job].result = result
        await hooks.after(outcomes, None)

    async def _decode(self, job: ExecutionContext, blocking: bool) -> dict[str, Any]:
        """Decode a copy, because the function may change an item that a later call gets too."""
        if self.sensitive:
            mark_sensitive(job, self.sensitive)
        envelope = envelope_of(copy_plain(job.payload))
        if envelope.ending is not None:
            return await reaction_arguments(self, envelope, job, blocking=blocking)
        if INPUTS not in envelope.args or job.step is None:
            return self._parameters.decode(envelope.args, envelope.hints)
        parents = await read_parents(job, blocking=blocking)
        return decode_with_parents(self._parameters, envelope, copy.deepcopy(parents))

    async def _results(
        self, call: ExecutionContext, jobs: list[ExecutionContext], items: list[Any], blocking: bool
    ) -> Sequence[object]:
        # The cluster compares the keys from the enqueue, which an edit or a deploy can outdate.
        for path in self._per if len(items) > 1 else ():
            first = reduce(_field, path, items[0])
            if any(reduce(_field, path, item) != first for item in items):
                raise MixedBatch(f"the items differ in {'.'.join(path)!r}")
        for context, item in zip((call, *jobs), (items[0], *items), strict=True):
            context.task_call = self._parameters, {self._argument: item}  # for `hold_limit`
        # `items` keeps the order, to find out whether the function has sorted its list.
        given = items.copy()
        function: Callable[[], Any] = partial(self._of_list, given)
        if self.sensitive:
            mark_sensitive(call, self.sensitive, {self._argument: items})
        if (masker := call.masker()) is not None:
            for job in jobs:  # the error of one may quote the item of another
                job.notes[MASKER_NOTE] = masker
        if self._policy is not None:
            limited = self._policy.call if blocking else self._policy.call_async
            function = partial(limited, function, call)
        try:
            with _as_batch(jobs, call):
                async with AsyncExitStack() as stack:
                    await self._enter_hooks(stack, call, items[0], blocking)
                    returned = function() if blocking else await function()
                    results = _one_each(returned, len(jobs))
                    call.check_return()  # after a generator has run, and before a hook commits
                    # The results may follow either order, which matters unless they are equal.
                    if _is_reordered(given, items) and not _are_equal(results):
                        return [ResultNotStored(_REORDERED)] * len(jobs)
                    return results
        except Snooze as snooze:
            call.notes[DIAGNOSIS_NOTE] = diagnose(call, snooze)
            # A request for a delay blames no item, so the call is not halved.
            return [snooze] * len(jobs)
        finally:
            for job in jobs if call.retry_on is not None else ():
                job.retry_on = call.retry_on

    async def _enter_hooks(
        self, stack: AsyncExitStack, call: ExecutionContext, first: object, blocking: bool
    ) -> None:
        """Enter the `around_run` hooks once for a call. They see its first item."""
        if around := self._hooks.of_run.get("around_run"):
            run = TaskRun(self, call)
            run.arguments = MappingProxyType({self._argument: first})
            if blocking:
                enter_blocking(stack, around, run)
            else:
                await enter_async(stack, around, run)

    def _outcome(self, result: object, job: ExecutionContext) -> msgspec.Raw | BaseException:
        if isinstance(result, BaseException):
            mark_retry_after(result)
            return snooze_if_told_to_wait(result, job)
        try:
            return encode_result(self._result_type.encode(result))
        except ResultNotStored as error:
            return error


def _outcomes_of_error(
    error: BaseException, call: ExecutionContext, jobs: list[ExecutionContext]
) -> Outcomes:
    """Return a call's error as the outcome of each job that gets no further call."""
    # Jobs without an outcome are tried again in smaller calls, which find the item to blame.
    if call.must_stop or not isinstance(error, Exception):
        return {}
    return {x.token: snooze_if_told_to_wait(error, x) for x in failing_with(error, call, jobs)}


async def _finish(job: ExecutionContext, blocking: bool) -> None:
    """Do what can still fail a job for which the function has returned a result."""
    job.check_return()  # the function may have caught the cancellation of this one job
    if job.follow_ups is None:
        return
    if blocking:
        job.follow_ups.finish_blocking()
    else:
        await job.follow_ups.finish()


class _JobHooks:
    """Calls a task's hooks for each job of a call. `runs` is empty if it has none."""

    def __init__(self, task: Task[..., Any], jobs: list[ExecutionContext], blocking: bool) -> None:
        self._hooks = task._hooks
        self._pid = os.getpid()
        self._caller = None if blocking else AsyncCaller()
        self.runs: dict[ExecutionContext, TaskRun] = (
            {job: TaskRun(task, job) for job in jobs} if self._hooks.of_run else {}
        )

    async def before(self, job: ExecutionContext) -> None:
        # If a hook raises, this stays set. The task's `retry_on` applies to hooks only if it is
        # strict.
        job.retry_on = self._hooks.retry_on
        for hook in self._hooks.of_run.get("before_run", ()):
            await self._call(hook, self.runs[job])
        job.retry_on = None

    async def after(self, outcomes: Outcomes, error: BaseException | None) -> None:
        """A job without an outcome gets only `after_run`, with the call's `error`."""
        # A child that the function has forked unwinds through here too, and must not run the hooks.
        for job, run in self.runs.items() if os.getpid() == self._pid else ():
            outcome = outcomes.get(job.token, error)
            if isinstance(outcome, BaseException):
                run.result = None
                run.error = outcome
            for kind, hook in closing_hooks(self._hooks, run, may_fail=job.token in outcomes):
                with logging_errors(kind, hook, run):
                    await self._call(hook, run)

    async def _call(self, hook: Hook, run: TaskRun) -> None:
        if self._caller is None:
            call_blocking(hook, run)
        else:
            await self._caller.call(hook, run)


class _Array(Protocol):
    def __array__(self) -> Any: ...


_Rows = _Array | Iterator[Any]


class BatchDecorator(Protocol):
    """What `App.batch` returns."""

    @overload
    def __call__[T, R](
        self, function: Callable[[list[T]], Coroutine[Any, Any, Sequence[R | BaseException]]], /
    ) -> BatchTask[T, R]: ...
    @overload
    def __call__[T, R](
        self, function: Callable[[list[T]], Sequence[R | BaseException]], /
    ) -> BatchTask[T, R]: ...
    @overload
    def __call__[T](
        self, function: Callable[[list[T]], Coroutine[Any, Any, None] | None], /
    ) -> BatchTask[T, None]: ...
    @overload
    def __call__[T](
        self, function: Callable[[list[T]], Coroutine[Any, Any, _Rows] | _Rows], /
    ) -> BatchTask[T, Any]: ...


def checked_batch(size: object, wait: object, per: object) -> tuple[Batch, tuple[str, ...]]:
    """Validate the arguments of `App.batch`. Raises TypeError or ValueError."""
    if type(size) is not int or not 1 <= size <= MAX_BATCH:
        raise ValueError(f"the size of a batch must be 1 to {MAX_BATCH}, got {size!r}")
    if not isinstance(wait, timedelta):
        raise TypeError(f"the wait of a batch takes a timedelta, got {wait!r}")
    wait_ms = wait // timedelta(milliseconds=1)
    if not 0 <= wait_ms <= MAX_DELAY_MS:
        raise ValueError(f"the wait of a batch is out of range, got {wait!r}")
    if per is None:
        return Batch(size, wait_ms=wait_ms), ()
    paths = tuple(per) if isinstance(per, list | tuple) else (per,)
    if not all(isinstance(path, str) and path for path in paths):
        raise TypeError(f'per takes names of fields of the item, such as "index"; got {per!r}')
    return Batch(size, wait_ms=wait_ms), paths


def _handle_plain(task: BatchTask[Any, Any], alone: Any, context: ExecutionContext) -> object:
    if BATCH_NOTE not in context.notes:
        return alone(context)
    # With `blocking` the coroutine never suspends, so one body serves both kinds of function.
    return run_sync(task._handle_call(context, blocking=True))


async def _handle_async(task: BatchTask[Any, Any], alone: Any, context: ExecutionContext) -> object:
    if BATCH_NOTE not in context.notes:
        return await alone(context)
    await task._handle_call(context, blocking=False)
    return None


def _for_one_item(function: Callable[..., Any], task: str) -> Callable[..., Any]:
    """Return a function of one item, with the types of one. Raises TypeError."""
    signature = signature_of(function)
    parameters = list(signature.parameters.values())
    # The type of an item may not be defined yet. `Task` resolves it later, as that of any task.
    outline = functools.partial(resolve, function, may_import=False, format=Format.FORWARDREF)
    listed = outline(parameters[0].annotation) if len(parameters) == 1 else None
    returned = outline(signature.return_annotation)
    try:
        # The whole type is not known, as with an alias, and so cannot be taken apart.
        if isinstance(listed, ForwardRef):
            listed = resolve(function, listed)
        if any(isinstance(each, ForwardRef) for each in members(returned)):
            returned = resolve(function, returned)
    except (NameError, AttributeError, ImportError) as error:
        raise Unresolved(f"the function of batch task {task!r}", error) from None
    item = Any if listed in (Any, list) else item_type(listed)
    is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
    if item is None or is_generator or parameters[0].kind > parameters[0].POSITIONAL_OR_KEYWORD:
        raise TypeError(
            f"task {task!r}: a batch function takes one list and returns a list or None, as in "
            "def index(documents: list[Document]) -> None"
        )
    name = parameters[0].name

    def plain(**kwargs: Any) -> object:
        with _as_batch([_job_to_run()]):
            return _only(function([kwargs[name]]))

    async def awaited(**kwargs: Any) -> object:
        with _as_batch([_job_to_run()]):
            return _only(await function([kwargs[name]]))

    one = functools.wraps(function)(awaited if is_async(function) else plain)
    parameter = inspect.Parameter(name, inspect.Parameter.POSITIONAL_OR_KEYWORD, annotation=item)
    # `Task` derives its checks and its schema from this, and a job has only one item.
    vars(one)["__signature__"] = inspect.Signature([parameter], return_annotation=_result(returned))
    return one


def _job_to_run() -> ExecutionContext:
    """A replay of a batch function would do the work of a cancelled job, and undo nothing."""
    if (job := CURRENT.get()).cleaning_up:
        job.start_durable().skip_replay()
    return job


def _result(returned: Any) -> Any:
    """Return the type of one job's result, given the function's return type."""
    if returned is type(None):
        return None
    kinds = members(item_type(returned) or Any)
    values = [x for x in kinds if not (isinstance(x, type) and issubclass(x, BaseException))]
    if type(None) in members(returned) or not values:
        values.append(type(None))
    return Union[tuple(values)]  # noqa: UP007 (`|` takes no sequence)


@contextmanager
def _as_batch(jobs: list[ExecutionContext], call: ExecutionContext | None = None) -> Iterator[None]:
    """Make `jobs` the `batch` of their contexts, which then refuse durable calls.

    An error of the block gets the delay of its `Retry-After`.
    """
    all_jobs = None if call is None else call.notes[BATCH_NOTE]
    for context in jobs if call is None else (call, *jobs):
        context.notes[BATCH_NOTE] = jobs
    try:
        yield
    except (Exception, BaseExceptionGroup) as error:
        if (snooze := unwrap_snooze(error)) is not error:
            raise snooze from None
        mark_retry_after(error)
        if call is None and (snooze := snooze_if_told_to_wait(error, jobs[0])) is not error:
            raise snooze from error
        raise
    finally:
        for job in jobs:
            del job.notes[BATCH_NOTE]
        if call is not None:
            call.notes[BATCH_NOTE] = all_jobs


def _one_each(returned: Any, count: int) -> Sequence[object]:
    """Return a result or an error for each job, given what the function has returned."""
    if returned is None:
        return [None] * count
    if isinstance(returned, Generator | map | zip | ValuesView):
        # A generator may be endless. One value too many is enough to show the wrong length.
        returned = list(islice(returned, MAX_BATCH + 1))
    elif hasattr(returned, "__array__") and getattr(returned, "shape", None):
        with suppress(TypeError, RuntimeError, ImportError):  # as for a tensor on a GPU
            is_numpy = is_array_class(type(returned))  # a data frame would iterate its columns
            returned = list(returned if is_numpy else returned.__array__())
    is_list = isinstance(returned, Sequence) and not isinstance(returned, str | bytes | bytearray)
    if is_list and len(returned) == count:
        return list(returned)
    what = f"{len(returned)} values" if is_list else f"a {type(returned).__name__}"
    remedy = "return None, or a list with a result or an exception for each item"
    return [ResultNotStored(f"it returned {what} for {count} items; {remedy}")] * count


def _is_reordered(given: list[Any], original: list[Any]) -> bool:
    """Return whether a list has the same objects as before, in another order."""
    now = list(map(id, given))
    before = list(map(id, original))
    return now != before and sorted(now) == sorted(before)


def _are_equal(results: Sequence[object]) -> bool:
    return all(each is results[0] or own_verdict(results[0], each) for each in results)


def _only(returned: object) -> object:
    (result,) = _one_each(returned, 1)
    if isinstance(result, BaseException):
        raise result
    return result


def _field(value: Any, name: str) -> Any:
    return value[name] if isinstance(value, Mapping) else getattr(value, name)
