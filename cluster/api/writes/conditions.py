"""Writes that a person makes on the condition that their subject is still as they saw it.

The log checks the versions of jobs and of queues' settings. Pauses, waits, limits, rules and
workflows have no version in the state, so the leader checks them, just before it proposes.
Conditional writes take turns, so of two that rest on the same view only one takes effect.
"""

from collections.abc import Awaitable, Callable

from timeball.client.errors import PreconditionFailed
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.parsing.preconditions import parse_if_match


async def only_if[T](
    call: ApiCall, holds: Callable[[], bool], problem: str, propose: Callable[[], Awaitable[T]]
) -> T:
    """Propose if the condition holds. Otherwise raise PreconditionFailed with `problem`.

    Call it inside `Write.run`, so that the repeat of a write does not conflict with its own effect.
    """
    async with call.services.condition_lock:
        await call.services.confirm_current()  # a refusal does not go through the log
        if not holds():
            raise PreconditionFailed(problem)
        return await propose()


async def if_match[T](
    call: ApiCall,
    subject: str,
    version: Callable[[], str | None],
    propose: Callable[[], Awaitable[T]],
    *,
    is_repeat: Callable[[], bool] = lambda: False,
) -> T:
    """Propose unless the request's `If-Match` names another version. None is a missing subject.

    A write without a receipt passes `is_repeat`.
    """
    condition = parse_if_match(call.request)
    if condition is None:
        return await propose()

    def holds() -> bool:
        if is_repeat():
            return True
        current = version()
        return current is not None and (condition.tags is None or current in condition.tags)

    return await only_if(call, holds, f"{subject} has changed: read it again", propose)
