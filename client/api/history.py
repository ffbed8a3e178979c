"""Client methods that search executions and read statistics over time."""

from __future__ import annotations

import warnings
from collections.abc import AsyncIterator

from timeball.client import messages
from timeball.client.api.base import BaseClient
from timeball.client.messages import Consistency, SearchState, StatisticsGroup
from timeball.client.times import Duration, Time, duration_ms


class IncompleteHistoryWarning(UserWarning):
    """The responding node lacks part of the history, so some executions may be missing."""


def warn_if_incomplete(history: messages.HistoryStatus | None) -> bool:
    """Issue `IncompleteHistoryWarning` unless the history is complete, and return whether."""
    if history is None or history.state == "complete":
        return False
    warnings.warn(f"some executions may be missing: {history.detail}", IncompleteHistoryWarning, 3)
    return True


class HistoryCalls(BaseClient):
    """The history methods of `Client`. Each node responds from its own archive."""

    async def search_executions(
        self,
        *,
        queue: str | None = None,
        task: str | None = None,
        job: str | None = None,
        workflow: str | None = None,
        state: SearchState = "finished",
        tag: str | None = None,
        worker: str | None = None,
        error_type: str | None = None,
        idempotency_key: str | None = None,
        finished_after: Time | None = None,
        finished_before: Time | None = None,
        page_size: int = 100,
        consistency: Consistency = "applied",
        min_index: int = 0,
    ) -> AsyncIterator[messages.FoundExecution]:
        """Iterate over the executions that match all given filters, most recently finished first.

        Warns with `IncompleteHistoryWarning` if some of them may be missing.

        Args:
            queue: Only executions of this queue.
            task: Only executions of this task; "" for those without one.
            job: Only executions of the job with this id.
            workflow: Only the steps of the workflow with this id.
            state: One state, "finished" or "unfinished". Unfinished executions are listed by job,
                the newest first.
            tag: Only executions of jobs with this tag.
            worker: Only executions that this worker attempted.
            error_type: The exact error type of the last attempt; "" for none.
            idempotency_key: Only executions of jobs that were created with this key.
            finished_after: Inclusive lower bound on the time at which it ended.
            finished_before: Exclusive upper bound on that time.
            page_size: Executions per request. `consistency` and `min_index` apply to each page.
        """
        query: dict[str, Time | None] = {
            "queue": queue,
            "task": task,
            "job": job,
            "workflow": workflow,
            "state": state,
            "tag": tag,
            "worker": worker,
            "error_type": error_type,
            "idempotency_key": idempotency_key,
            "finished_after": finished_after,
            "finished_before": finished_before,
            "limit": page_size,
        }
        cursor: str | None = None
        warned = False
        while True:
            fresh = self._freshness(consistency, min_index)
            page = await self._get(
                "/v1/history/executions", messages.SearchPage, **query, **fresh, cursor=cursor
            )
            warned = warned or warn_if_incomplete(page.history)
            for execution in page.executions:
                yield execution
            if (cursor := page.cursor) is None:
                return

    async def statistics(
        self,
        *,
        after: Time | None = None,
        before: Time | None = None,
        step_ms: Duration | None = None,
        queue: str | None = None,
        task: str | None = None,
        group_by: StatisticsGroup | None = None,
        limit: int = 20,
        consistency: Consistency = "applied",
        min_index: int = 0,
    ) -> messages.Statistics:
        """Return counts by outcome, fire lag, duration and backlog over time.

        Args:
            after: The start of the range. Default: an hour before its end.
            before: The end of the range. Default: now.
            step_ms: The length of a bucket. Default: one that gives at most 180 buckets.
            queue: Only executions of this queue.
            task: Only executions of this task; "" for those without one.
            group_by: Return one series per queue or per task, instead of a single one.
            limit: The most series to return. The busiest come first.
        """
        return await self._get(
            "/v1/history/statistics",
            messages.Statistics,
            after=after,
            before=before,
            step_ms=None if step_ms is None else duration_ms(step_ms, "step_ms"),
            queue=queue,
            task=task,
            group_by=group_by,
            limit=limit,
            **self._freshness(consistency, min_index),
        )
