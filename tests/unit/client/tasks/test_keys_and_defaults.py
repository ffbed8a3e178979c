"""Under one idempotency key, a call that passes a default equals one that omits it."""

import itertools
from datetime import date

import pytest

from timeball.client import App, Idempotency, KeyReused, current_execution, task
from timeball.client.testing import VirtualCluster

DEFAULTS = {"y": 2, "currency": "EUR", "days": (date(2030, 1, 1),)}
SPELLINGS = [
    {name: DEFAULTS[name] for name in names}
    for count in range(len(DEFAULTS) + 1)
    for names in itertools.combinations(DEFAULTS, count)
]


def deployed(decorate, y=2):
    @decorate(name="f")
    async def f(x: int = 1, y: int = y, currency: str = "EUR", days=DEFAULTS["days"]) -> int:
        return y

    return f


@pytest.mark.parametrize("rule", [None, Idempotency(ignore_headers=False, scope="queue")])
@pytest.mark.parametrize("has_app", [False, True])
async def test_every_spelling_repeats_every_other_and_another_value_does_not(has_app, rule):
    f = deployed(App("shop").task if has_app else task)
    async with VirtualCluster():
        for number, first in enumerate(SPELLINGS):
            keyed = f.with_options(idempotency_key=f"k{number}", idempotency=rule)
            job = await keyed.aenqueue(**first)
            for again in SPELLINGS:
                assert await keyed.aenqueue(1, **again) == job
                assert await f.aenqueue_many([keyed.prepare(**again)]) == [job]
            for other in [{"y": 3}, {"x": 2, "y": 2}, {"days": list(DEFAULTS["days"])}]:
                with pytest.raises(KeyReused):
                    await keyed.aenqueue(**other)
            with pytest.raises(KeyReused):
                await keyed.with_options(priority=9).aenqueue(1)


async def test_call_that_omits_another_value_is_no_repeat():
    keyed = deployed(task).with_options(idempotency_key="k")
    async with VirtualCluster():
        await keyed.aenqueue(1, y=3)
        with pytest.raises(KeyReused):
            await keyed.aenqueue(1)


async def test_follow_up_repeats_a_call():
    app = App("shop")
    keyed = deployed(app.task).with_options(idempotency_key="k")

    @app.task
    async def parent() -> None:
        current_execution().follow_up(keyed.step(1, y=2))

    async with VirtualCluster() as cluster, app.running():
        await keyed.aenqueue(1)
        await (await parent.aenqueue()).result()
        assert len([job async for job in cluster.client().jobs(task="f")]) == 1


async def test_deploy_that_adds_or_changes_a_default_keeps_the_keys_and_the_passed_values():
    @task(name="f")
    async def oldest(x: int) -> None: ...

    old = deployed(task)
    new = deployed((app := App("shop")).task, y=3)
    async with VirtualCluster():
        omitted = await oldest.with_options(idempotency_key="omitted").aenqueue(1)
        passed = await old.with_options(idempotency_key="passed").aenqueue(1, y=2)
        for arguments in ({}, {"y": 3}):
            again = new.with_options(idempotency_key="omitted")
            assert await again.aenqueue(1, **arguments) == omitted
        again = new.with_options(idempotency_key="passed")
        assert await again.aenqueue(1, y=2) == passed
        with pytest.raises(KeyReused):
            await again.aenqueue(1, y=3)
        async with app.running():
            assert await passed.result() == 2
