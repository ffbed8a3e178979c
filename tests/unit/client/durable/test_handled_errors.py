"""A task reacts to an error from outside its durable calls, which its next run does not meet."""

from contextlib import nullcontext

import pytest

from support.tasks.durable import double
from support.tasks.replays import HOUR, result_of, started
from timeball.client import Retry, Snooze, TaskFailed, current_execution, task


class Shop:
    def __init__(self):
        self.effects, self._errors = [], [ConnectionError()]

    def check(self):
        if self._errors:
            raise self._errors.pop()

    def step(self, run, name):
        return run.checkpoint(name, self.effects.append, name)


def saga(shop, form):
    async def body(run):
        await shop.step(run, "charge")
        try:
            shop.check()
            if form == "enqueue":
                await double.aenqueue(1)
                shop.effects.append("ship")
            elif form != "return":
                await shop.step(run, "ship")
        except ConnectionError:
            if form == "child":  # it suspends, so no attempt fails
                await run.call("refund", double.step(1))
            elif form != "finally":
                await shop.step(run, "refund")
            raise
        finally:
            if form == "finally":
                await shop.step(run, "refund")

    def plain() -> None:
        run = current_execution().sync
        try:
            shop.check()
            shop.step(run, "ship")
        except ConnectionError:
            shop.step(run, "refund")
            raise

    return task(retry=Retry(max_attempts=2))(plain) if form == "plain" else body


@pytest.mark.parametrize("form", ["except", "finally", "child", "enqueue", "return", "plain"])
async def test_a_retry_does_not_ship_an_order_that_was_refunded(form):
    with pytest.raises(TaskFailed, match="'refund' ran while the task handled an error"):
        await result_of(saga(shop := Shop(), form))
    assert "ship" not in shop.effects


async def test_an_operator_lets_the_job_go_on():
    async with started(saga(shop := Shop(), "except")) as execution:
        await execution.cluster.run_until_idle()
        await execution.client.replay([execution.job.id], from_checkpoint="refund")
        await execution.result()
    assert shop.effects == ["charge", "refund", "ship"]


@pytest.mark.parametrize("then", ["unchecked", "snooze", "sleep"])
async def test_a_task_that_means_to_try_again_goes_on(then):
    shop = Shop()

    async def body(run):
        try:
            shop.check()
        except ConnectionError:
            with run.unchecked() if then == "unchecked" else nullcontext():
                await shop.step(run, "alert")
            if then == "snooze":
                raise Snooze(HOUR) from None
            if then == "sleep":
                await run.sleep("back off", HOUR)
            raise
        await shop.step(run, "ship")

    await result_of(body)
    assert shop.effects == ["alert", "ship"]


async def test_a_deploy_may_add_a_step_before_a_reaction_to_a_stored_error():
    shop = Shop()

    async def body(run):
        if shop.effects:
            await shop.step(run, "audit")
        try:
            await run.checkpoint("check", shop.check)
        except ConnectionError:
            await shop.step(run, "refund")
            await run.call("notify", double.step(1))

    await result_of(body)
    assert shop.effects == ["refund", "audit"]
