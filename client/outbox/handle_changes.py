"""Makes a handle's cancel, move or message wait until Django's `atomic()` commits.

The handle reads its job's state at the call, which gives the result. A call that can change nothing
in that state is made at once, so that the cluster gives the result or the error.
"""

import copy
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from typing import Any

from timeball.client.api.sync_client import run_sync
from timeball.client.definitions.times import duration_ms
from timeball.client.errors import TimeballError
from timeball.client.messages import Duration, MessageSent
from timeball.client.outbox.at_commit import explain_failure_at_commit
from timeball.client.outbox.errors import NotCommitted
from timeball.client.values.value_types import encode_message

Change = Callable[[], Awaitable[Any]]

_postponed: ContextVar[dict[tuple[str, bool], Callable[[], bool]]] = ContextVar(
    "timeball_postponed"
)
"""Says whether a change of the caller's transaction still waits, by id and whether it is a cancel.

A handle cannot keep this, because a program may make a new one for each call.
"""


class HandleChanges:
    """The changes of one job or workflow, by its handle."""

    def __init__(self, target_id: str, *, blocking: bool) -> None:
        self._is_async = not blocking
        self._id = target_id
        self._transactions: Any = None

    async def must_wait(self, is_changeable: Callable[[], Awaitable[bool]]) -> bool:
        """Return whether the caller is inside `atomic()`, and its change would have an effect."""
        if "django.db" not in sys.modules:  # see `destination`
            return False
        from timeball.client.outbox.adapters import django as adapter

        if self._is_async:
            self._transactions = await adapter.transactions_async()
        else:
            self._transactions = adapter.transactions()
        try:
            return bool(self._transactions.atomic) and await is_changeable()
        except NotCommitted:  # the job's own enqueue waits for the commit, and comes first
            return True

    async def postpone(self, what: str, change: Change, *, is_cancel: bool = False) -> None:
        """Make a change at the commit. Call it only if it `must_wait`."""
        from asgiref.sync import async_to_sync, sync_to_async

        async def explained() -> None:
            try:
                await change()
            except TimeballError as error:
                explain_failure_at_commit(error, what)
                raise

        at_commit = self._transactions.change_at_commit
        if self._is_async:
            # Django commits in the thread of its queries, where no event loop runs.
            is_waiting = await sync_to_async(at_commit)(lambda: async_to_sync(explained)())
        else:
            is_waiting = at_commit(lambda: run_sync(explained()))
        # Whatever ends the wait of a change also ends that of all later ones.
        postponed = _postponed.get({})
        if not (postponed and next(iter(postponed.values()))()):
            _postponed.set(postponed := {})
        if not _is_postponed(self._id, is_cancel=is_cancel):
            postponed[self._id, is_cancel] = is_waiting

    async def postpone_message(
        self, recipient: str, message: Mapping[str, Any], send: Callable[..., Awaitable[Any]]
    ) -> MessageSent:
        """Like `postpone`. `send` takes the keywords in `message`."""
        encode_message(message["value"], message["value_type"])  # it raises before the commit
        kept = {**message, "value": copy.deepcopy(message["value"])}
        await self.postpone(f"the message {message['name']!r}", lambda: send(**kept))
        message_id = message["message_id"] or ""
        return MessageSent(
            execution_id=recipient, message_id=message_id, duplicate=False, applied_index=0
        )


def _is_postponed(target_id: str, *, is_cancel: bool) -> bool:
    is_waiting = _postponed.get({}).get((target_id, is_cancel))
    return is_waiting is not None and is_waiting()


def is_cancelled_at_commit(target_id: str) -> bool:
    """Return whether the caller's open transaction has cancelled a job."""
    return _is_postponed(target_id, is_cancel=True)


def refuse_wait_for_own_commit(target_id: str, wait_ms: Duration) -> None:
    """Raise RuntimeError for a wait whose job may need a change that comes only after it."""
    has_change = is_cancelled_at_commit(target_id) or _is_postponed(target_id, is_cancel=False)
    if has_change and duration_ms(wait_ms, "wait_ms"):
        raise RuntimeError(
            "this handle's cancel, move or message takes effect only when the transaction commits, "
            "so wait for the job after atomic(). To act at once, call the method of "
            "current_sync_client() or current_client() with the handle's id"
        )
