"""The values that a checkpoint's function is bound to: they identify its call, and may change."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import pytest

from support.tasks.replays import HOUR, result_of, started
from timeball.client import current_execution
from timeball.client.values.bindings import Binding


class Invoice:
    def __init__(self, number, pay):
        self.number, self._pay = number, pay

    async def pay(self) -> None:
        await self._pay(self.number)


def with_default(pay, number):
    return lambda number=number: pay(number)


def with_def(pay, number):
    async def pay_it() -> None:
        await pay(number)

    return pay_it


BOUND = {
    "partial": partial,
    "lambda": lambda pay, number: lambda: pay(number),
    "default": with_default,
    "method": lambda pay, number: Invoice(number, pay).pay,
    "function": lambda pay, number: (lambda: pay(1)) if number == 1 else (lambda: pay(2)),
}


async def keys_of_failed_payments(bind):
    keys = []

    async def pay(_number) -> None:
        keys.append(current_execution().checkpoint_key)
        raise TimeoutError

    async def body(run):
        for number in (1, 1, 2):
            with suppress(TimeoutError):
                await run.checkpoint("pay", bind(pay, number))
            await run.sleep("pause", HOUR)

    await result_of(body)
    return keys


@pytest.mark.parametrize("form", BOUND)
async def test_only_a_retry_gets_the_key_of_a_call_that_has_raised(form):
    first, retry, other = await keys_of_failed_payments(BOUND[form])
    assert first == retry != other


async def test_a_nested_def_with_other_variables_keeps_the_key_with_a_warning(caplog):
    assert len(set(await keys_of_failed_payments(with_def))) == 1
    assert "the function's closure has other values" in caplog.text


@dataclass
class Order:
    total: float = 0.0
    _reads: int = 0

    async def read(self) -> None:
        self._reads += 1

    async def price(self) -> None:
        self.total = 4.5


async def priced(order: Order) -> Order:
    await order.price()
    return order


async def warnings_of(body):
    async with started(body) as execution:
        await execution.result()
        return (await execution.view()).warnings


CHANGES = {
    "`self`": lambda run, order: run.checkpoint("step", order.price),
    "variable 'order'": lambda run, order: run.checkpoint("step", lambda: Order.price(order)),
}


@pytest.mark.parametrize("changed", CHANGES)
async def test_a_change_that_a_replay_would_lack_is_warned_of(changed):
    (warning,) = await warnings_of(lambda run: CHANGES[changed](run, Order()))
    assert warning.startswith(f"{changed} of checkpoint 'step' has changed")


async def test_a_change_that_is_returned_private_unchecked_or_made_by_a_branch_is_no_mistake():
    async def body(run):
        await run.checkpoint("returned", priced, Order())
        await run.checkpoint("private", Order().read)
        with run.unchecked():
            await run.checkpoint("unchecked", Order.price, Order())
        order = Order()

        async def assign() -> None:
            order.total = await run.checkpoint("total", asyncio.sleep, 1, 4.5)

        await asyncio.gather(assign(), run.checkpoint("slow", lambda: asyncio.sleep(2, id(order))))

    assert not await warnings_of(body)


async def test_a_variable_that_only_the_function_may_evaluate_does_not_fail_the_call():
    class Lazy:
        @property
        def __class__(self):
            raise RuntimeError("it needs a query, which the event loop may not make")

    user = Lazy()
    assert not await warnings_of(lambda run: run.checkpoint("greet", lambda: user is not None))


@pytest.mark.parametrize(("rows", "watched"), [(10, ["variable 'order'"]), (1_000, [])])
def test_a_large_record_in_the_closure_is_not_hashed_at_each_call(rows, watched):
    order = Order(total=list(range(rows)))
    assert list(Binding(lambda: order, (), {}).shared_records()) == watched
