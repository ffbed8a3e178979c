"""The transport of clients whose creates wait in memory until Django's `atomic()` commits.

It stands in for an outbox where a database has none. Encoding, hooks and middleware run at the
call, so their errors still roll the transaction back. Only the request waits.

The cluster assigns ids, so a handle first has a *provisional* one: `COMMIT_PREFIX` and a random
key. The job gets that key as a tag, by which any process can find it later. That fails for a call
with an idempotency key or a debounce, which may end up with an existing job. Its handle has no id
to store until the commit.
"""

import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from timeball.client.api import facts
from timeball.client.api.base import Forwarder
from timeball.client.api.client import Client
from timeball.client.api.current import current_client, current_sync_client
from timeball.client.api.refused_jobs import raise_if_refused
from timeball.client.api.sync_client import SyncClient, invoke, run_sync
from timeball.client.errors import OutcomeUnknown, TimeballError
from timeball.client.messages import (
    JobCreated,
    MessageSent,
    NewJob,
    NewMessage,
    NewWorkflow,
    WorkflowCreated,
)
from timeball.client.messages.jobs import RESULT_TAG
from timeball.client.messages.options import MAX_TAGS
from timeball.client.outbox.errors import NotCommitted
from timeball.client.outbox.validation import job_row, message_row, workflow_row
from timeball.client.outbox.waiting import COMMIT_PREFIX
from timeball.client.outbox.writer import AfterCommit, Writer, remembered_id
from timeball.client.store.references import fields_of
from timeball.client.transport.encoding import encode, encode_request

_WORKFLOW_PREFIX = COMMIT_PREFIX + "wf-"
_UNTAGGED_PREFIX = COMMIT_PREFIX + "pending-"
_MAX_REMEMBERED = 10_000

Created = JobCreated | WorkflowCreated
SendMany = Callable[[SyncClient, Sequence[NewJob]], Sequence[JobCreated]]

_found: dict[str, str] = {}
"""The cluster's ids by provisional ones. They never change, and a search is expensive."""


class AtCommit(Writer):
    """Sends its creates with `target`, or else the current client, once `after_commit` says so.

    Without `after_commit` it only reads. `key` is as for a `Writer`.
    """

    drops_request_ids = False
    send_many: SendMany
    """Creates the jobs of one batch. A refusal is a job's result."""

    def __init__(
        self, after_commit: AfterCommit | None, key: str = "", target: SyncClient | None = None
    ) -> None:
        super().__init__(None, (), key)
        if target is not None:
            self._middleware = target.stepped._middleware
        self._after_commit = after_commit
        self._target = target or current_sync_client()
        self._async_target = current_client()
        self._handles: dict[str, list[Callable[[Any, Any], object]]] = {}
        """For each call that still waits, the functions that update its handles."""
        self.send_many = lambda client, jobs: run_sync(client.stepped._create_many(jobs))
        self.methods = {
            "_create": self._create,
            "_create_batch": self._create_batch,
            "_send_to": self._send_to,
        }

    async def _create(self, path: str, kind: type, body: bytes, request_id: str | None) -> Created:
        if kind is WorkflowCreated:
            what = workflow_row(body).name or "a workflow"
            name, body = _tagged_workflow(body, request_id)
            provisional: Created = WorkflowCreated("created", name)
        else:
            what = job_row(body).name
            name, body = _tagged_job(body, request_id, self._key)
            provisional = JobCreated("created", name, name)
        self._note_keys(name, body)

        async def send() -> None:
            client = self._target.stepped
            created: Any = await client._create(path, kind, body, request_id)
            self._note(name, created)
            if isinstance(created, WorkflowCreated):
                client._warn_of_unserved(created.unserved)
            elif created.queue_lacks:
                client._warn_of(_decoded(body).queue, created.queue_lacks)

        await self._postpone(what, [name], send)
        return provisional

    async def _create_batch(self, encoded: msgspec.Raw, _request_id: object) -> list[JobCreated]:
        bodies = [bytes(each) for each in msgspec.msgpack.decode(encoded, type=list[msgspec.Raw])]
        tasks = [job_row(body).name for body in bodies]
        tagged = dict(_tagged_job(body) for body in bodies)
        for name, body in tagged.items():
            self._note_keys(name, body)

        async def send() -> None:
            direct = SyncClient(transport=_WithoutMiddleware(self._target.stepped))
            results = self.send_many(direct, list(map(_decoded, tagged.values())))
            for name, created in zip(tagged, results, strict=True):
                self._note(name, created)
            raise_if_refused(list(results))

        await self._postpone(tasks[0], list(tagged), send)
        return [JobCreated("created", name, name) for name in tagged]

    async def _send_to(self, _: None, message: NewMessage, path: str) -> MessageSent:
        body = encode_request(message)
        what = message_row(body).name
        name = _UNTAGGED_PREFIX + _new_key()
        self.undecided.add(name)

        async def send() -> None:
            client = self._target.stepped
            self._note(name, (await client._create(path, MessageSent, body, None)).job)

        await self._postpone(what, [name], send)
        job = JobCreated("created", name, name)
        return MessageSent(
            execution_id=name, message_id="", duplicate=False, applied_index=0, job=job
        )

    async def _postpone(
        self, what: str, names: Sequence[str], send: Callable[[], Awaitable[None]]
    ) -> None:
        assert self._after_commit is not None

        def committed() -> None:
            try:
                # A replay could not recognise this request, whose tag is random.
                run_sync(facts.as_logged(send))
            except TimeballError as error:
                explain_failure_at_commit(error, f"the enqueue of {what}")
                raise

        await self._check_cluster()
        self._handles.update({name: [] for name in names})
        await self._after_commit(committed)

    async def _check_cluster(self) -> None:
        """Raise in an outage or for a wrong API key, while the transaction can still roll back."""
        client = self._target if self._is_blocking else self._async_target
        # The leader answers this without a write, and the role `submit` suffices.
        await invoke(client, "send_outbox_rows", [], seen_index=0)

    def _attach(self, client: Client, read: Callable[..., Any]) -> None:
        super()._attach(client, read)
        self._is_blocking = client._is_blocking

    def _note(self, name: str, created: Any) -> None:
        is_workflow = isinstance(created, WorkflowCreated)
        _remember(name, created.workflow_id if is_workflow else created.execution_id)
        for update in self._handles.pop(name, ()):
            update(created, self._target if self._is_blocking else self._async_target)

    async def _read_blocking(self, name: str, given: str, /, **options: Any) -> Any:
        found = await remembered_id(given, partial(cluster_id, self._target.stepped, given))
        return getattr(self._target, name)(found, **options)

    async def _read(self, name: str, given: str, /, **options: Any) -> Any:
        client = self._async_target
        found = await remembered_id(given, partial(cluster_id, client, given))
        return await getattr(client, name)(found, **options)


class _WithoutMiddleware(Forwarder):
    """Passes batches to a client below its middleware, which has seen their jobs at the call."""

    def __init__(self, client: Client) -> None:
        names = ("_create_batch", "_pause", "_warn_of")
        self.methods = {name: getattr(client, name) for name in names}


def transport_of(client: object) -> AtCommit | None:
    """Return the transport of a client whose creates wait for a commit."""
    route = getattr(getattr(client, "stepped", client), "_own", None)
    return route.transport if route and isinstance(route.transport, AtCommit) else None


def when_created(client: object, given: str, update: Callable[[Any, Any], object]) -> None:
    """Have `update` called with the response for a provisional id, and with an ordinary client."""
    transport = transport_of(client)
    if transport is not None and given in transport._handles:
        transport._handles[given].append(update)


def check_storable(given: str) -> None:
    """Raise `NotCommitted` for a provisional id by which no other process could find the job."""
    if given.startswith(_UNTAGGED_PREFIX):
        raise NotCommitted(
            "this handle has no id before its transaction has committed, because a call with a key "
            "may end up with an existing job. Read the id after atomic() or in "
            "transaction.on_commit, or give the database an outbox"
        )


def explain_failure_at_commit(error: TimeballError, what: str) -> None:
    """Say that the writes stay, which nobody expects of an error that leaves `atomic()`."""
    outcome = "may have failed" if isinstance(error, OutcomeUnknown) else "has failed"
    error.add_note(f"The transaction has committed, but {what} {outcome}.")


async def cluster_id(client: Client, given: str) -> str:
    """Return the cluster's id for one that may be provisional. Raises `NotCommitted`."""
    if not given.startswith(COMMIT_PREFIX):
        return given
    found = _found.get(given)
    if not found and not given.startswith(_UNTAGGED_PREFIX):
        found = await _search(client, given)
    if not found:
        raise NotCommitted(
            f"{given} has no job: its transaction was rolled back or has not committed yet, the "
            "enqueue has failed at the commit, or the job is no longer retained"
        )
    _remember(given, found)
    return found


async def _search(client: Client, given: str) -> str | None:
    is_workflow = given.startswith(_WORKFLOW_PREFIX)
    key = given.removeprefix(_WORKFLOW_PREFIX if is_workflow else COMMIT_PREFIX)
    # Only the first search uses an index. The third finds what has finished in the meantime.
    for state in ("finished", "unfinished", "finished"):
        search: Any = client.search_executions(
            state=state, tag=RESULT_TAG + key, consistency="strong"
        )
        async with aclosing(search):
            found = [each async for each in search]
        if found:
            first = min(found, key=lambda each: int(each.job_id))  # a copy may have kept the tag
            return str(first.workflow_id or "") if is_workflow else str(first.execution_id)
    return None


def _remember(given: str, found: str) -> None:
    if len(_found) >= _MAX_REMEMBERED:
        _found.clear()
    _found[given] = found


def _tagged_job(body: bytes, request_id: str | None = None, key: str = "") -> tuple[str, bytes]:
    """Return the provisional id of an encoded job, and the job to send."""
    job = _decoded(body)
    is_own = not (job.idempotency_key or job.debounce or request_id)
    if not is_own or len(job.tags) >= MAX_TAGS:
        return _UNTAGGED_PREFIX + _new_key(), body
    key = key or _new_key()
    tags = list(dict.fromkeys([*job.tags, RESULT_TAG + key]))
    return COMMIT_PREFIX + key, encode(fields_of(body) | {"tags": tags})


def _tagged_workflow(body: bytes, request_id: str | None) -> tuple[str, bytes]:
    """Like `_tagged_job`. The tag goes to a step without parents, whose job exists at once."""
    workflow = msgspec.msgpack.decode(body, type=NewWorkflow)
    roots = [x for x, step in workflow.steps.items() if not (step.after or step.debounce)]
    if workflow.idempotency_key or request_id or not roots:
        return _UNTAGGED_PREFIX + _new_key(), body
    fields = fields_of(body)
    steps = fields_of(fields["steps"])
    name, step = _tagged_job(bytes(steps[roots[0]]))
    if not name.startswith(_UNTAGGED_PREFIX):
        name = _WORKFLOW_PREFIX + name.removeprefix(COMMIT_PREFIX)
    return name, encode(fields | {"steps": steps | {roots[0]: msgspec.Raw(step)}})


def _decoded(body: bytes) -> NewJob:
    """Decode a job or a step, except for its payload, which is sent byte for byte."""
    fields = fields_of(body)
    options = {name: fields[name] for name in NewJob.__struct_fields__ if name in fields}
    payload = options.pop("payload", None)
    return replace(msgspec.msgpack.decode(encode(options), type=NewJob), payload=payload)


def _new_key() -> str:
    return os.urandom(16).hex()
