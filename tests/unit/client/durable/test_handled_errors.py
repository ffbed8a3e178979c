"""A task reacts to an error from outside its durable calls, which its next run does not meet."""

from contextlib import nullcontext

import pytest

from support.tasks.durable import double
from support.tasks.replays import HOUR, started
from timeball.client import Retry, Snooze, current_execution, task


class Shop:
    def __init__(self):
        self.effects, self._errors = [], [ConnectionError()]

    def check(self):
        if self._errors:
            raise self._errors.pop()

    def step(self, run, name):
        return run.checkpoint(name, self.effects.append, name)


async def warnings_of(body):
    async with started(body) as execution:
        await execution.result()
        return (await execution.view()).warnings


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
async def test_a_retry_that_goes_on_after_a_refund_is_warned_of(form):
    warnings = await warnings_of(saga(Shop(), form))
    assert any("'refund' ran while the task handled an error" in each for each in warnings)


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

    assert not any("handled an error" in each for each in await warnings_of(body))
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

    assert not any("handled an error" in each for each in await warnings_of(body))
    assert shop.effects == ["refund", "audit"]
