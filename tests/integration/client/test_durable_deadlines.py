"""Time limits around durable waits, in real time and in the event loop that workers use."""

import uuid

import pytest
import uvloop

from support.api_keys import APP, real_worker
from support.tasks.time_limits import LIMITS, expires, stored_limit
from timeball.client import current_execution, task


@pytest.mark.slow
def test_a_limit_around_a_wait_expires_under_uvloop(shared_cluster):
    limits = [*LIMITS, stored_limit]

    @task(queue=f"deadlines-{uuid.uuid4().hex}")
    async def impatient() -> list[bool]:
        run = current_execution()
        return [await expires(limit, 0.25, lambda: run.receive("never")) for limit in limits]

    async def main():
        async with (
            APP.client(shared_cluster.urls) as client,
            real_worker(client, tasks=[impatient]),
        ):
            return await (await impatient.submit(client)).result(wait_ms=60_000)

    assert uvloop.run(main()) == [True] * len(limits)
