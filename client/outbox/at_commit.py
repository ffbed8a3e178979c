"""`AtCommit`, the destination whose jobs wait in memory until Django's `atomic()` commits.

It stands in for an outbox where a database has none.

The cluster assigns ids, so a handle first has a *provisional* one: `COMMIT_PREFIX` and a random
key. The job gets that key as a tag, by which any process can find it later. That fails for a call
with an idempotency key or a debounce, which may end up with an existing job. Its handle has no id
to store until the commit.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from timeball.client.api import facts
from timeball.client.api.client import Client
from timeball.client.api.create_middleware import CreateMany
from timeball.client.api.current import current_client, current_sync_client
from timeball.client.api.refused_jobs import raise_if_refused
from timeball.client.api.sync_client import SyncClient, as_async, run_sync
from timeball.client.errors import OutcomeUnknown, TimeballError
from timeball.client.messages import Duration, JobCreated, NewJob, NewWorkflow, WorkflowCreated
from timeball.client.messages.jobs import RESULT_TAG
from timeball.client.messages.options import MAX_TAGS
from timeball.client.outbox.deferred import AfterCommit, Deferred, remembered_id
from timeball.client.outbox.errors import NotCommitted
from timeball.client.outbox.interface import Located
from timeball.client.outbox.table import NewRow
from timeball.client.outbox.waiting import COMMIT_PREFIX, underlying_client
from timeball.client.runtime.running import watch_for_call, watching
from timeball.client.store.references import fields_of
from timeball.client.transport.encoding import encode

_WORKFLOW_PREFIX = COMMIT_PREFIX + "wf-"
_UNTAGGED_PREFIX = COMMIT_PREFIX + "pending-"
_MAX_REMEMBERED = 10_000

_found: dict[str, str] = {}
"""The cluster's ids by provisional ones. They never change, and a search is expensive."""


class AtCommit(Deferred):
    """Sends its jobs with `target`, or else the current client, once `after_commit` says so.

    Without `after_commit` it only locates jobs.
    """

    def __init__(
        self,
        after_commit: AfterCommit | None,
        key: str = "",
        target: SyncClient | None = None,
        *,
        blocking: bool,
    ) -> None:
        super().__init__(target.stepped if target else underlying_client(), key, blocking=blocking)
        self._after_commit = after_commit
        self.target = target or current_sync_client()
        """The client of the commit, which Django never makes in an event loop."""
        self.client = self.target if blocking else current_client()
        # This is below the client's middleware, which has seen the jobs at the call.
        self.send_batch: CreateMany = self.target.stepped._create_many
        """Creates the jobs of one batch at the commit. A refusal is a job's result."""
        self._handles: dict[str, list[Callable[[Any], object]]] = {}
        """For each call that still waits, the functions that update its handles."""

    async def _keep(
        self, rows: Sequence[NewRow], request_id: str | None, is_batch: bool
    ) -> list[str]:
        assert self._after_commit is not None
        tagged = dict(_tagged(row, request_id) for row in rows)

        async def send() -> None:
            if not is_batch:
                [(name, body)] = tagged.items()
                self._note(name, await self._send(rows[0]._replace(body=body), request_id))
                return
            results = await self.send_batch(list(map(_decoded, tagged.values())))
            for name, created in zip(tagged, results, strict=True):
                self._note(name, created)
            raise_if_refused(results)

        def committed() -> None:
            try:
                # A replay could not recognise this request, whose tag is random.
                run_sync(facts.as_logged(send))
            except TimeballError as error:
                explain_failure_at_commit(error, f"the enqueue of {rows[0].name or 'a workflow'}")
                raise

        # This raises in an outage or for a wrong API key, while the transaction can still roll
        # back. The leader answers it without a write, and the role `submit` suffices.
        await as_async(self.client).send_outbox_rows([], seen_index=0)
        self._handles.update({name: [] for name in tagged})
        await self._after_commit(committed)
        return list(tagged)

    def _send(self, row: NewRow, request_id: str | None) -> Awaitable[JobCreated | WorkflowCreated]:
        client = self.target.stepped
        if row.kind == "workflow":
            return client._create_workflow(row.body, request_id)
        if row.kind == "message":
            return client._create_or_send(row.body, row.queue)
        return client._create_one(request_id, _decoded(row.body))

    def when_created(self, given: str, update: Callable[[Any], object]) -> None:
        if given in self._handles:
            self._handles[given].append(update)

    def _note(self, name: str, created: JobCreated | WorkflowCreated) -> None:
        _remember(
            name, created.execution_id if isinstance(created, JobCreated) else created.workflow_id
        )
        for update in self._handles.pop(name, ()):
            update(created)

    async def locate(
        self,
        given: str,
        wait_ms: Duration = 0,
        *,
        for_change: bool = False,  # noqa: ARG002
    ) -> Located:
        """Find the job by its tag. It exists as soon as the transaction has committed."""
        if given.startswith(COMMIT_PREFIX):
            given = await remembered_id(given, partial(self._find, given))
        return Located(as_async(self.client), given, wait_ms)

    async def _find(self, given: str) -> str:
        if isinstance(self.client, Client):
            return await cluster_id(self.client, given)
        with watching(watch_for_call(is_wait=False)):
            return await cluster_id(self.client.stepped, given)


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
    """Return the cluster's id for a provisional one. Raises `NotCommitted`."""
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


def _tagged(row: NewRow, request_id: str | None) -> tuple[str, bytes]:
    """Return a row's provisional id, and the body to send."""
    if row.kind == "job" and not request_id and (job := _with_tag(row.body, row.key)):
        return COMMIT_PREFIX + row.key, job
    if row.kind == "workflow" and not request_id and (flow := _with_tagged_step(row.body, row.key)):
        return _WORKFLOW_PREFIX + row.key, flow
    return _UNTAGGED_PREFIX + row.key, row.body


def _with_tag(body: bytes, key: str) -> bytes | None:
    """Return an encoded job with the tag of a key. None if it may not get one, or has no room."""
    job = _decoded(body)
    if job.idempotency_key or job.debounce or len(job.tags) >= MAX_TAGS:
        return None
    return encode(fields_of(body) | {"tags": list(dict.fromkeys([*job.tags, RESULT_TAG + key]))})


def _with_tagged_step(body: bytes, key: str) -> bytes | None:
    """Like `_with_tag`. The tag goes to a step without parents, whose job exists at once."""
    workflow = msgspec.msgpack.decode(body, type=NewWorkflow)
    roots = [x for x, step in workflow.steps.items() if not (step.after or step.debounce)]
    if workflow.idempotency_key or not roots:
        return None
    fields = fields_of(body)
    steps = fields_of(fields["steps"])
    step = _with_tag(bytes(steps[roots[0]]), key)
    return step and encode(fields | {"steps": steps | {roots[0]: msgspec.Raw(step)}})


def _decoded(body: bytes) -> NewJob:
    """Decode a job or a step, except for its payload, which is sent byte for byte."""
    fields = fields_of(body)
    options = {name: fields[name] for name in NewJob.__struct_fields__ if name in fields}
    payload = options.pop("payload", None)
    return replace(msgspec.msgpack.decode(encode(options), type=NewJob), payload=payload)
