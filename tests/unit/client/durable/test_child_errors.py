"""Without API keys, the error of a child in another queue is hidden from nobody."""

import pytest

from timeball.client import Ending, NonRetryable, TaskFailed, current_execution, task
from timeball.client.testing import VirtualCluster


@pytest.mark.parametrize("how", ["call", "wait_for"])
async def test_parent_and_its_reaction_get_the_error_of_a_job_in_another_queue(how):
    @task(queue="billing")
    async def charge() -> None:
        raise NonRetryable("card declined")

    @task
    async def ended(ending: Ending) -> None:
        told.append(ending.message)

    @task(on_end=ended)
    async def order() -> None:
        if how == "call":
            await current_execution().call("charge", charge.step())
        else:
            await current_execution().wait_for("charge", await charge.aenqueue())

    told = []
    async with VirtualCluster(tasks=[charge, ended, order]) as cluster:
        with pytest.raises(TaskFailed) as raised:
            await (await order.aenqueue()).result()
        await cluster.run_until_idle()
    assert "NonRetryable: card declined" in raised.value.message
    assert told == [raised.value.message]
