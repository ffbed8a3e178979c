"""Keeps entries coming while workflows or cancelled parents have work left from the last entry."""

from __future__ import annotations

import asyncio

from timeball.cluster.dispatch.interfaces import Context
from timeball.cluster.state.schema.operations import ContinueWorkflows


class WorkflowDriver:
    """Proposes one `ContinueWorkflows` at a time, for one leader term."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._proposed = False
        self._closed = False

    def check(self) -> None:
        """Propose an entry if there is work and none is on its way."""
        state = self._context.state
        has_work = state.workflows.busy or state.durable.abandoned
        if has_work and not (self._proposed or self._closed):
            self._proposed = True
            self._context.commit.propose(ContinueWorkflows()).add_done_callback(self._on_result)

    def close(self) -> None:
        """Stop at the end of the term."""
        self._closed = True

    def _on_result(self, result: asyncio.Future[object]) -> None:
        if result.exception() is None:
            self._check_again()
        elif not self._closed:
            self._context.instruments.proposal_failed("workflows", 1)
            self._context.timers.call_later(self._context.settings.retry_ms, self._check_again)

    def _check_again(self) -> None:
        self._proposed = False
        self.check()
