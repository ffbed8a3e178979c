"""Client methods that read, cancel and retry workflows."""

import functools
from collections.abc import AsyncIterator, Awaitable
from itertools import islice

import msgspec

from timeball.client import messages
from timeball.client.api import facts
from timeball.client.api.base import log_warnings, paginate, read_call, segment
from timeball.client.api.executions import ExecutionCalls
from timeball.client.api.queues import QueueWarnings
from timeball.client.definitions.times import Duration
from timeball.client.messages import MAX_BATCH, Consistency
from timeball.client.transport.encoding import encode_request
from timeball.client.transport.flow import HttpCall


class WorkflowCalls(ExecutionCalls, QueueWarnings):
    """The workflow methods of `Client`."""

    @facts.reads(one_deadline=False)
    async def workflow(
        self,
        workflow_id: str,
        *,
        step: str | None = None,
        state: messages.StepState | None = None,
        max_steps: int | None = None,
        failed_first: bool = False,
        consistency: Consistency = "applied",
        min_index: int = 0,
        timeout_ms: Duration | None = None,
    ) -> messages.WorkflowView:
        """Return a workflow with its steps and their results, parents first. Raises `NotFound`.

        Steps are read 1,000 at a time, so those of a running workflow may differ in age.

        Args:
            workflow_id: The workflow's id.
            step: Only the step with this name.
            state: Only steps in this state.
            max_steps: At most this many steps; `cursor` is set if there are more. Default: all.
            failed_first: Put the dead steps before the others, so that `max_steps` includes them.
            timeout_ms: The time limit of each request. Default: the client's.
        """
        if failed_first and step is None and state is None:
            get = functools.partial(
                self.workflow,
                workflow_id,
                max_steps=max_steps,
                consistency=consistency,
                min_index=min_index,
                timeout_ms=timeout_ms,
            )
            view = await get()
            dead = {name: one for name, one in view.steps.items() if one.state == "dead"}
            # `step_counts` covers the whole workflow, so it shows dead steps beyond `max_steps`.
            if len(dead) < view.step_counts.get("dead", 0):
                dead = (await get(state="dead")).steps
            ordered = dead | {name: one for name, one in view.steps.items() if name not in dead}
            return msgspec.structs.replace(view, steps=dict(islice(ordered.items(), max_steps)))
        steps: dict[str, messages.StepView] = {}

        def read(cursor: str | None) -> Awaitable[messages.WorkflowView]:
            limit = MAX_BATCH if max_steps is None else min(MAX_BATCH, max_steps - len(steps))
            query = {"step": step, "state": state, "limit": limit, "cursor": cursor}
            fresh = self._freshness(consistency, min_index)
            call = read_call(_path(workflow_id), messages.WorkflowView, query | fresh)
            return self._call(call, timeout_ms)

        async for view in paginate(read):
            steps |= view.steps
            if len(steps) == max_steps:
                break
        return msgspec.structs.replace(view, steps=steps)

    @facts.reads()
    async def workflows(
        self,
        *,
        state: messages.WorkflowState | None = None,
        name: str | None = None,
        queue: str | None = None,
        job: str | None = None,
        page_size: int = 100,
        consistency: Consistency = "applied",
        min_index: int = 0,
    ) -> AsyncIterator[messages.WorkflowSummary]:
        """Iterate over the workflows that match all given filters, newest first.

        Args:
            state: "running", "succeeded", "failed" or "cancelled".
            name: Only workflows with this name.
            queue: Only workflows with a step in this queue.
            job: Only workflows that the job with this id has started.
            page_size: Workflows per request. `consistency` and `min_index` apply to each page.
        """
        query = {"state": state, "name": name, "queue": queue, "job": job, "limit": page_size}
        path = "/v1/workflows"
        async for page in self._pages(path, messages.WorkflowList, query, consistency, min_index):
            for workflow in page.workflows:
                yield workflow

    @facts.reads(waits=True)
    async def wait_for_workflow(
        self, workflow_id: str, *, wait_ms: Duration = 30_000
    ) -> messages.WorkflowSummary:
        """Wait up to `wait_ms` for a workflow to end, and return it whether or not it has.

        Check `state` for the outcome; `workflow` has the steps. Raises `NotFound`.
        """
        return await self._long_poll(
            _path(workflow_id),
            messages.WaitTarget(workflow_id=workflow_id),
            messages.WorkflowSummary,
            # A poll needs only the state, and a workflow may have thousands of steps.
            {"limit": 0},
            lambda summary: summary.state != "running",
            wait_ms,
        )

    @facts.changes()
    async def cancel_workflow(
        self, workflow_id: str, *, force: bool = False
    ) -> messages.WorkflowChanged:
        """Cancel a workflow's unfinished steps. Raises `NotFound`.

        Its `failure` and `always` steps still run, unless `force` is set.
        """
        body = encode_request(messages.WorkflowCancel(force))
        path = f"{_path(workflow_id)}/cancel"
        return await self._call(HttpCall("POST", path, messages.WorkflowChanged, body))

    @facts.changes()
    async def retry_workflow(self, workflow_id: str) -> messages.WorkflowChanged:
        """Run the failed steps of an ended workflow again, and the steps that follow them.

        Other finished steps keep their results. Raises `NotFound`, or `Conflict` while it runs.
        """
        path = f"{_path(workflow_id)}/retry"
        changed = await self._call(HttpCall("POST", path, messages.WorkflowChanged))
        log_warnings(changed.warnings)
        return changed

    @facts.reads()
    async def parent_results(
        self, execution_id: str, *, page_size: int = MAX_BATCH
    ) -> AsyncIterator[messages.ParentResult]:
        """Iterate over how the parents of a step ended, with their results and errors.

        They come in the order of `after`, each followed by the steps that it added. A handler
        passes `context.execution_id`. Raises `NotFound`.
        """
        async for parent in self._parents(execution_id, page_size):
            yield await self._load_result(parent)

    async def _parents(
        self, execution_id: str, page_size: int = MAX_BATCH
    ) -> AsyncIterator[messages.ParentResult]:
        """Like `parent_results`, with references in place of stored results."""
        path = f"/v1/executions/{segment(await self._execution_id(execution_id))}/parents"
        query = {"limit": page_size}
        # A node sends references to the object store only to a client that can load them.
        prefer = messages.PREFER_STORED
        async for page in self._pages(path, messages.ParentResults, query, prefer=prefer):
            for parent in page.parents:
                yield parent

    async def _all_parent_results(self, execution_id: str) -> list[messages.ParentResult]:
        """A handler in a thread or process gets them in one call, not in one per parent."""
        return [parent async for parent in self.parent_results(execution_id)]


def _path(workflow_id: str) -> str:
    return f"/v1/workflows/{segment(workflow_id)}"
