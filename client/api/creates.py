"""`Creates`: the four methods that start work, for a client and for whatever keeps jobs for later.

Each passes the log of a durable task, then the middleware, and encodes its request. Only the last
step is left to a subclass: `Client` sends the request, and `outbox.deferred` keeps it.

`@facts.changes` marks a write, so that a durable task's replay gets its stored result instead of
making it again. The creates opt out of one deadline for the whole method (`one_deadline`), because
middleware and any number of batches take their own time.
"""

from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from itertools import count, repeat
from typing import Any, Unpack

import msgspec
from msgspec.structs import replace

from timeball.client import messages
from timeball.client.api import facts
from timeball.client.api.create_middleware import CreateMiddleware, chain, create_through
from timeball.client.api.inheritance import inheriting, with_inherited
from timeball.client.api.job_keywords import (
    CREATE_FIELDS,
    CreateKeywords,
    job_fields,
    shows_keywords,
)
from timeball.client.api.refused_jobs import raise_if_refused
from timeball.client.definitions.headers import TaskCall, has_context, ignoring_headers
from timeball.client.errors import InvalidRequest, TooLarge
from timeball.client.messages import MAX_BODY_BYTES, NewJob, NewStep
from timeball.client.messages.base import DERIVED_ID_SUFFIX
from timeball.client.messages.durable import RANDOM_ID_PREFIX
from timeball.client.runtime.running import calling_execution
from timeball.client.store.references import movable_bytes
from timeball.client.transport.encoding import encode_request
lazy from timeball.client.values.value_types import encode_message


class Creates:
    """Takes jobs, workflows, and messages that may start a job."""

    drops_request_ids: bool = False
    """Whether its creates become rows of an outbox, which are sent without a request id."""
    is_transactional: bool = False
    """Whether a rollback may undo its creates, so that a durable task's replay repeats them."""
    _middleware: Sequence[CreateMiddleware]

    @abstractmethod
    def new_request_id(self) -> str: ...
    @abstractmethod
    async def _create_one(self, request_id: str | None, job: NewJob) -> messages.JobCreated: ...
    @abstractmethod
    async def _create_many(
        self, jobs: Sequence[NewJob], ids: Iterator[str | None], /
    ) -> list[messages.JobCreated]: ...
    @abstractmethod
    async def _create_workflow(
        self, body: bytes, request_id: str | None
    ) -> messages.WorkflowCreated: ...
    @abstractmethod
    async def _create_or_send(self, body: bytes, queue: str, /) -> messages.JobCreated: ...

    @shows_keywords(CreateKeywords)
    @facts.changes(shown_as="enqueue", one_deadline=False)
    async def create(
        self,
        *,
        payload: Any = None,
        request_id: str | None = None,
        **options: Unpack[CreateKeywords],
    ) -> messages.JobCreated:
        """Create one job. Concurrent calls for one-time jobs may share a request.

        Args:
            payload: JSON-compatible data for the handler: at most 1 MiB without an object store.
            queue: The queue that workers claim it from.
            schedule: `At`, `After`, `Every`, `Cron` or `Union`. Default: run now.
            priority: 0 to 9; higher runs first.
            tenant: The customer for whom it works. In a task, that of the running job; "" for none.
            partition_key: Jobs with different keys take turns. Default: their tenants do.
            retry: The retry policy. Default: `Retry()`.
            timeout_ms: Time limit of each attempt. Default: none.
            idempotency_key: Creates with the same key make only one job.
            idempotency: The scope and lifetime of that key, and how a duplicate is treated.
            debounce: Merges creates with one key into a job that runs after the last of them.
            concurrency_key: Jobs with the same key run one at a time, or as the queue states.
            requires: Tags that a worker must have to receive the job.
            tags: Labels for finding the job with `jobs`.
            expires_at: For a one-time job: no attempt starts at or after this timestamp.
            expires_after_ms: No attempt starts this long after the nominal time, or later.
            deadline_ms: Cancel a run that has not ended this long after it could first start.
            task: The name of what the job runs. `@task` jobs have it without this argument.
            cleanup_timeout_ms: A cancelled durable task resumes for this long at most, to clean up.
            pin: The name of an app, to keep each execution on the version of it that began it.
            batch: Has the job delivered together with others; `App.batch` sets it.
            on_end: A task that takes an `Ending`. It gets a job when this one ends, in any way.
            hold_key: Whether it keeps its `concurrency_key` from its first start until it ends, and
                as a dead letter. With "until_dead", the key's other jobs go on after its death.
            limits: Named limits that must all allow an attempt, such as `[tenant.key("acme")]`.
            request_id: Lets the cluster recognise a repeat of this call. Default: random.

        Raises:
            InvalidRequest: A value is invalid; `errors` names the fields.
            KeyReused: The idempotency key was used for a different request.
            DuplicateJob: The key has a job, and `idempotency` rejects duplicates.
            Overloaded: The cluster or the queue is at a limit.
        """
        fields = job_fields(options, CREATE_FIELDS, "create()")
        job = NewJob(payload=payload, **with_inherited(fields))
        if not self._middleware:
            return await self._create_one(request_id, job)
        # The cluster takes any job with a derived id for a repeat, and middleware may send several.
        is_derived = request_id is not None and request_id.endswith(DERIVED_ID_SUFFIX)
        ids = _ids_from(request_id) if is_derived else repeat(request_id)
        return await chain(self._middleware, lambda job: self._create_one(next(ids), job))(job)

    @facts.changes(shown_as="enqueue", one_deadline=False)
    async def create_many(
        self, jobs: Sequence[NewJob], *, request_id: str | None = None
    ) -> list[messages.JobCreated]:
        """Create any number of jobs, and return one result per job, in order.

        Jobs that do not fit into one request are sent in consecutive requests. If a later request
        fails, the jobs of the earlier ones exist, and a note on the exception says how many.
        `request_id` lets the cluster recognise a repeat of this call, and is random by default.

        Raises:
            TimeballError: The cluster has refused a job, and `create` would raise this error for
                it. The error's `jobs` are the results, whose `status` says which jobs exist.
        """
        if calling_execution() is not None:  # a task has done this for its own jobs
            jobs = [job if isinstance(job.payload, TaskCall) else inheriting(job) for job in jobs]
        ids = _ids_from(request_id)
        results = await create_through(self._middleware, lambda x: self._create_many(x, ids), jobs)
        raise_if_refused(results)
        return results

    @facts.changes(shown_as="enqueue")
    async def create_workflow(
        self,
        steps: Mapping[str, NewStep],
        *,
        name: str = "",
        idempotency_key: str | None = None,
        request_id: str | None = None,
    ) -> messages.WorkflowCreated:
        """Create a graph of jobs, all or nothing. For tasks, use `Workflow.submit`.

        Args:
            steps: The steps by name. Each names its parents in `after`.
            name: A label for lists; it need not be unique.
            idempotency_key: Creates with the same key make only one workflow.
            request_id: Lets the cluster recognise a repeat of this call. Default: random.

        Raises:
            InvalidRequest: The graph has a cycle, an unknown parent or an invalid step.
            TooLarge: The graph exceeds a limit.
            KeyReused: The idempotency key was used for a different request.
        """
        fields: dict[str, object] = {
            "steps": (encoded := encode_steps(steps)),
            "name": name,
            "idempotency_key": idempotency_key,
        }
        if idempotency_key and any(
            has_context(getattr(x, "payload", None)) for x in steps.values()
        ):
            # A repeat may have other headers, such as another trace, and must still be a duplicate.
            fields["ignore_headers"] = True
        body = encode_request(fields)
        # Large values do not count, because `_call` moves them to the object store.
        if (size := len(body) - movable_bytes(encoded.values())) > MAX_BODY_BYTES:
            raise TooLarge.at(
                "steps",
                f"{size} bytes, but a request holds at most {MAX_BODY_BYTES}; pass references "
                "to the data, or add steps at run time",
            )
        return await self._create_workflow(body, request_id)

    @facts.changes(takes="message", one_deadline=False)
    async def send_or_start(
        self,
        job: messages.NewJob,
        name: str,
        value: Any = None,
        *,
        message_id: str | None = None,
        value_type: Any = None,
        aliases: Sequence[str] = (),
    ) -> messages.JobCreated:
        """Send a message to the unfinished job that has the key of `job`, or create `job` with it.

        The result is `merged` if the job existed, and a "duplicate" if the message did.

        Args:
            job: A one-time job with an `idempotency_key`, which it then holds until it ends.
            name: As in `send_message`, like `value` and `value_type`.
            message_id: The jobs of a key accept each id once. Default: random.
            aliases: Other names that the task of an existing job may have.

        Raises:
            KeyReused: A job of another task or queue has the key.
            Conflict: The job has too many unread messages.
            TimeballError: As for `create`.
        """
        if not getattr(job, "idempotency_key", None):
            raise InvalidRequest.at("job", "expected a NewJob that has an idempotency_key")
        message = self._new_message(name, value, value_type, message_id)

        async def send(job: NewJob) -> messages.JobCreated:
            keyed = replace(
                message,
                job=msgspec.Raw(encode_request(job)),
                idempotency_key=job.idempotency_key,
                aliases=tuple(aliases),
            )
            return await self._create_or_send(encode_request(keyed), job.queue)

        # The call may create the job, so it passes the middleware of creates.
        return await chain(self._middleware, send)(job)

    def _encoded_job(self, request_id: str | None, job: NewJob) -> bytes:
        if request_id is not None and self.drops_request_ids and job.idempotency_key is None:
            job = replace(job, idempotency_key=f"request:{request_id}")
        if job.idempotency_key is not None:
            job = ignoring_headers(job)  # a repeat has another trace, and is still a duplicate
        return encode_request(job)

    def _new_message(
        self, name: str, value: Any, value_type: Any, message_id: str | None
    ) -> messages.NewMessage:
        if isinstance(name, str):  # a lone surrogate is escaped as in the name of a receive
            name = str.encode(name, errors="backslashreplace").decode()
        if message_id is None:
            # The id makes a retry safe. Its prefix spares the node a search of the key's earlier
            # jobs, which only an id that the application repeats would need.
            message_id = RANDOM_ID_PREFIX + self.new_request_id()
        encoded = encode_message(value, value_type)
        return messages.NewMessage(name=name, value=encoded, message_id=message_id)


def encode_steps(steps: Mapping[str, NewStep]) -> dict[str, msgspec.Raw]:
    """Encode each step. Raises `InvalidRequest`, naming the step."""
    if not isinstance(steps, Mapping):
        raise TypeError(
            f"steps must map names to NewStep objects, got {type(steps).__name__}; for a Workflow, "
            "call its submit method"
        )
    # Each step is encoded alone, so that an error can name it.
    encoded = {}
    for name, step in steps.items():
        try:
            encoded[name] = msgspec.Raw(encode_request(step))
        except InvalidRequest as error:
            if not error.errors:
                raise
            [fault, *_] = error.errors
            raise InvalidRequest.at(f"steps.{name}.{fault.field}", fault.detail) from None
    return encoded


def _ids_from(request_id: str | None) -> Iterator[str | None]:
    """Yield an id for each request of one call, which its size or middleware may make several."""
    yield request_id
    for number in count(1):
        yield request_id and f"{number}.{request_id}"
