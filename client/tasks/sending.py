"""Takes a task's jobs through its hooks and its app's middleware to a destination.

Each operation is one coroutine, which returns handles. With a blocking destination it never
suspends, so the public method runs it with `run_sync`.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import asdict

from timeball.client.api.create_middleware import (
    CreateMany,
    CreateMiddleware,
    chain,
    create_through,
)
from timeball.client.api.job_keywords import CREATE_FIELDS
from timeball.client.api.sync_client import SyncClient
from timeball.client.errors import InvalidRequest
from timeball.client.hooks.enqueue import OutgoingCall, needs_preparing, prepared
from timeball.client.messages import DeclaredJob, JobCreated, NewJob, Recurring
from timeball.client.outbox.at_commit import AtCommit
from timeball.client.outbox.interface import Destination, ToCluster
from timeball.client.tasks.base import AnyTask, CallArguments
from timeball.client.tasks.declared_job import (
    DECLARABLE,
    declared_job,
    owner_module,
    submit_declared,
    with_periodic_warning,
)
from timeball.client.tasks.envelope import Envelope
from timeball.client.tasks.full_queues import Sender, WaitingSender, WhenFull
from timeball.client.tasks.named_limits import with_call_limits
from timeball.client.tasks.prepared import PreparedCall, unpack
from timeball.client.tasks.results import bind
from timeball.client.tasks.script import imported_name

Calls = Iterable[CallArguments | PreparedCall]


async def send_job(
    task: AnyTask, destination: Destination, payload: Envelope, options: Mapping[str, Any]
) -> Any:
    """Create one job. `options` are the keywords of `Client.create`."""
    if needs_preparing(task):  # there are hooks, or a trace or running job to inherit from
        call = OutgoingCall(task, _job_of(payload, options))
        [job] = await prepared([call], blocking=destination.is_blocking)
        payload = job.payload
    middleware = _middleware_of(task)
    if not middleware:
        created = await destination.creates.create(payload=payload, **options)
        return _handles(task, destination, created)

    async def create(job: NewJob) -> JobCreated:
        given = {k: v for k, v in asdict(job).items() if k in CREATE_FIELDS}
        request_id = options.get("request_id")
        return await destination.creates.create(payload=job.payload, request_id=request_id, **given)

    return _handles(task, destination, await chain(middleware, create)(_job_of(payload, options)))


class CheckedCalls(NamedTuple):
    """The jobs of a batch, and by index the copies of its task that have prepared them.

    A copy is larger than its job, so it is kept only for a hook or for its other queue.
    """

    jobs: list[NewJob]
    copies: dict[int, AnyTask]
    when_full: WhenFull


def checked_calls(task: AnyTask, calls: Calls, when_full: WhenFull) -> CheckedCalls:
    """Check all calls of a batch before any is sent."""
    if when_full not in ("refuse", "wait"):
        raise ValueError(f'{task.name}: when_full is "refuse" or "wait", got {when_full!r}')
    options: dict[str, Any] = {k: v for k, v in task.options.items() if v is not None}
    unique = options.keys() & {"idempotency_key", "request_id"}
    jobs = []
    copies = {}
    for index, call in enumerate(calls):
        try:
            if isinstance(call, PreparedCall):
                copy, job = unpack(call, task)
                if task._hooks.before_enqueue or job.queue != task.queue:
                    copies[index] = copy
                jobs.append(job)
            elif unique:  # the cluster would take all but the first for duplicates
                raise TypeError(
                    f"{task.name}: all of these jobs would get the same {min(unique)}; make "
                    "each call with task.with_options(idempotency_key=...).prepare(...)"
                )
            else:
                jobs.append(task._job_of_call(call, options))
        except (TypeError, InvalidRequest) as error:
            error.add_note(f"In calls[{index}]; nothing was submitted.")
            raise
    return CheckedCalls(jobs, copies, when_full)


async def send_jobs(task: AnyTask, destination: Destination, calls: CheckedCalls) -> Any:
    """Create the jobs of a batch. Raises if any is refused."""
    jobs, copies, when_full = calls
    sender = Sender(destination.creates.create_many)
    if when_full == "wait":
        sender = WaitingSender(
            destination.creates.create_many, destination.client, task.name, len(jobs)
        )
        if isinstance(destination, AtCommit):  # it learns of a full queue only then
            destination.send_batch = partial(
                _wait_at_commit, task, destination.send_batch, destination.target
            )
    if needs_preparing(task):
        outgoing = [OutgoingCall(copies.get(at, task), job) for at, job in enumerate(jobs)]
        jobs = await prepared(outgoing, blocking=destination.is_blocking)
    created = await create_through(_middleware_of(task), sender.create_many, jobs)
    handles = _handles(task, destination, created)
    for at, copy in copies.items():
        # A handle warns a task that waits for its own queue, so it must know the job's. The indexes
        # mean nothing if middleware has dropped or added jobs.
        if copy.queue != task.queue and len(handles) == len(jobs):
            handles[at] = bind(copy, destination, handles[at])
    sender.check(handles)
    return handles


async def _wait_at_commit(
    task: AnyTask, send: CreateMany, client: SyncClient, jobs: Sequence[NewJob]
) -> list[JobCreated]:
    return await WaitingSender(send, client, task.name, len(jobs)).create_many(jobs)


async def send_with_message(
    task: AnyTask,
    destination: Destination,
    args: CallArguments,
    topic: str,
    value: Any,
    **message: Any,
) -> Any:
    """Send a message to the job of the task's key. It may be new, so its hooks run too."""
    # A request id is no field of a job. The message's id makes this request safe to repeat.
    options = {k: v for k, v in task.options.items() if v is not None and k != "request_id"}
    message["message_id"] = message["message_id"] or task.options.get("request_id")
    call = OutgoingCall(
        task, task._job_of_call(tuple(args) if isinstance(args, list) else args, options)
    )
    [job] = await prepared([call], blocking=destination.is_blocking)

    async def send(job: NewJob) -> JobCreated:
        # The key's job may be from before a rename of the task, hence the aliases.
        return await destination.creates.send_or_start(
            job, topic, value, aliases=task.aliases, **message
        )

    return bind(task, destination, await chain(_middleware_of(task), send)(job))


def declarations_of(task: AnyTask, call: Envelope) -> list[DeclaredJob]:
    """Return what workers declare under each name, if this is that call on a schedule.

    There is one form for each alias, because the job may still have an earlier name.
    """
    given = {k: v for k, v in task.declared_options.items() if v is not None}
    if not all(isinstance(each.get("schedule"), Recurring) for each in (given, task.options)):
        return []
    if call.args or not given.keys() <= DECLARABLE:
        return []  # no worker declares such a job
    try:
        module = owner_module(task.app, imported_name(task.__module__))
        options = with_call_limits(given, task._parameters)
        return [declared_job(module, Envelope(x), options) for x in (task.name, *task.aliases)]
    except InvalidRequest, TypeError, ValueError:
        return []  # the plain create reports what is invalid


async def send_declared(
    task: AnyTask,
    cluster: ToCluster,
    forms: Sequence[DeclaredJob],
    payload: Envelope,
    options: Mapping[str, Any],
) -> Any:
    """Send the request that workers send, so that there is one job whichever comes first."""
    send = partial(submit_declared, cluster.stepped, forms, request_id=options.get("request_id"))
    created = await chain(_middleware_of(task), send)(_job_of(payload, options))
    return _handles(task, cluster, created, is_declared=True)


def _job_of(payload: Envelope, options: Mapping[str, Any]) -> NewJob:
    # None marks an option that `with_options` has removed, so the job gets its default.
    fields = {k: v for k, v in options.items() if v is not None and k != "request_id"}
    return NewJob(payload=payload, **fields)


def _middleware_of(task: AnyTask) -> Sequence[CreateMiddleware]:
    return () if task.app is None else task.app.create_middleware


def _handles(
    task: AnyTask, destination: Destination, created: object, is_declared: bool = False
) -> Any:
    schedule = task.options.get("schedule")
    if isinstance(schedule, Recurring) and schedule is task.declared_options.get("schedule"):
        # The caller may have expected one run now, and has got a recurring job.
        created = with_periodic_warning(task.name, is_declared, created)
    return bind(task, destination, created)
