"""The waiting jobs of `timeball bench scale`, as an application enqueues them."""

import random
from datetime import UTC, datetime, timedelta
from itertools import batched
from typing import Final, Literal

from timeball.bench.harness.console import Show, WorkloadFailed
from timeball.client import App, Client, Overloaded

Backlog = Literal["reminders", "campaign", "due"]

_CALLS: Final = 5_000
"""In one `enqueue_many`, which sends them in requests of 1,000."""
_SHOWN_EVERY: Final = 250_000
_FIRST_USER: Final = 1_000_000
_SPREAD_S: Final = 30 * 86_400

_app = App("bench")


@_app.task(name="remind", queue="waiting")
def _remind(user: int, text: str) -> None:
    """No worker runs it."""


async def enqueue_backlog(client: Client, backlog: Backlog, count: int, show: Show) -> None:
    """Create `count` jobs that keep waiting. Raises WorkloadFailed if they do not fit."""
    rng = random.Random(1)
    # No run of the benchmark lasts that long.
    first = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
    task = _remind.with_options(run_at=first) if backlog == "campaign" else _remind
    created = 0
    for users in batched(range(_FIRST_USER, _FIRST_USER + count), _CALLS, strict=False):
        calls = []
        for user in users:
            if backlog == "reminders":
                run_at = first + timedelta(seconds=rng.uniform(0, _SPREAD_S))
                task = _remind.with_options(run_at=run_at, idempotency_key=f"remind-{user}")
            calls.append(task.prepare(user, "hello"))
        try:
            await _remind.submit_many(client, calls)
        except Overloaded as error:
            raise WorkloadFailed(f"about {created:,} of {count:,} jobs fit: {error}") from error
        created += len(calls)
        if created % _SHOWN_EVERY == 0:
            show(f"Enqueued {created:,} of {count:,} jobs")
