"""Takes from named limits for each call of a model, and holds them when its provider says 429.

The acquisitions `support/limits` and `support/limits 2` pay for `support/model` and
`support/model 2`. Their keys and costs may use the task's arguments, and the name of the `model`.

With the model as a key, a hold after a 429 need not stop a fallback.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from datetime import timedelta
from typing import Any

from msgspec.structs import replace

from timeball.client.agents import calls
from timeball.client.definitions.named_limits import AnyLimit, as_limits
from timeball.client.durable.methods.acquisitions import uses_of
from timeball.client.errors import TimeballError
from timeball.client.handlers import service_errors
from timeball.client.handlers.context import current_execution
from timeball.client.messages import MAX_COST, LimitUse

Limits = Iterable[AnyLimit]
CountTokens = Callable[[Any], int | None]
"""Returns the tokens of a stored response; 0 or None if the provider has not reported them."""


class ModelLimits:
    """The `limits` and `token_limits` of an agent. Raises TypeError or ValueError."""

    def __init__(self, limits: Limits = (), token_limits: Limits = ()) -> None:
        self._fixed = as_limits(limits)
        self._all = as_limits([*self._fixed, *as_limits(token_limits)])

    def __bool__(self) -> bool:
        return bool(self._all)

    @property
    def counts_tokens(self) -> bool:
        """Whether a streamed request must ask its provider for the usage."""
        return len(self._all) > len(self._fixed)

    def fail_if_ignored(self) -> None:
        """Call this where an agent makes no checkpoints of its own."""
        if self and (run := current_execution(required=False)) is not None:
            run.start_durable().fail(
                "an agent with limits runs inside a checkpoint or an ordinary tool, where it "
                "cannot wait for them; move it to the task or to a tool with uses_durable_calls"
            )

    async def checkpoint(
        self,
        name: str,
        request: Callable[[], Awaitable[Any]],
        model: str,
        count: CountTokens,
        pause_after: Callable[[Exception], timedelta | None] = service_errors.pause_after,
        numbering: calls.Numbering = calls.in_order,
    ) -> Any:
        """Like `calls.checkpoint`, for a request to the model of this name."""
        if not self or (run := calls.durable_run()) is None:
            self.fail_if_ignored()
            return await calls.checkpoint(name, request, numbering)
        uses = uses_of(run, self._all, model=model)
        acquisition = run.next_name(_name_before(name))

        async def call() -> Any:
            try:
                return await request()
            except Exception as error:
                # The call is not retried here, or a fallback model would never get its turn.
                if (pause := pause_after(error)) is not None:
                    with suppress(TimeballError):  # the provider's error matters more
                        for use in uses:
                            await run.hold_limit(use, pause)
                raise

        # The acquisition surrounds the checkpoint, because nothing inside a checkpoint can wait.
        # Its cost is an estimate, since the tokens are known only from the response.
        async with await run.acquire(acquisition, *uses) as acquired:
            stored = await calls.checkpoint(name, call, numbering)
            await acquired.settle(*self._real(uses, count(stored)))
        return stored

    def checkpoint_sync(
        self,
        name: str,
        request: Callable[[], Any],
        model: str,
        count: CountTokens,
        numbering: calls.Numbering = calls.in_order,
    ) -> Any:
        """Like `checkpoint`, for a plain function."""
        if not self or (run := calls.durable_run()) is None:
            self.fail_if_ignored()
            return calls.checkpoint_sync(name, request, numbering)
        uses = uses_of(run, self._all, model=model)
        acquisition = run.next_name(_name_before(name))

        def call() -> Any:
            try:
                return request()
            except Exception as error:
                if (pause := service_errors.pause_after(error)) is not None:
                    with suppress(TimeballError):
                        for use in uses:
                            run.sync.hold_limit(use, pause)
                raise

        with run.sync.acquire(acquisition, *uses) as acquired:
            stored = calls.checkpoint_sync(name, call, numbering)
            acquired.settle(*self._real(uses, count(stored)))
        return stored

    def _real(self, uses: tuple[LimitUse, ...], tokens: int | None) -> list[LimitUse]:
        # `uses` has the order of `_all`. If the provider reports no tokens, the estimate stands.
        of_tokens = uses[len(self._fixed) :]
        return [replace(use, cost=min(tokens, MAX_COST)) for use in of_tokens] if tokens else []


def _name_before(name: str) -> str:
    return name.replace("model", "limits", 1)
