"""A retry does not go on as if an error had never happened, after the task has reacted to it."""

from contextlib import nullcontext

import pytest

from support.tasks.durable import double
from support.tasks.replays import HOUR, result_of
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
async def test_a_retry_does_not_go_on_after_a_refund(form):
    shop = Shop()
    with pytest.raises(TaskFailed, match=r"without repeating the stored \w+ 'refund'"):
        await result_of(saga(shop, form))
    assert "ship" not in shop.effects


@pytest.mark.parametrize("then", ["unchecked", "snooze"])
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
            raise
        await shop.step(run, "ship")

    await result_of(body)
    assert shop.effects == ["alert", "ship"]
