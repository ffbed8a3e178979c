"""A task that tries a checkpoint again with other values keeps the key of `key_for`."""

from contextlib import suppress

import pytest

from support.tasks.replays import HOUR, started
from timeball.client import current_execution

ITEMS = {
    "argument": lambda charge, item: ("charge", charge, item, {}),
    "keyword": lambda charge, item: ("charge", charge, {"order": item}),
    "named": lambda charge, item: (f"charge {item}", lambda: charge(item), {}),
}


async def charges(form, key_of=lambda run: run.checkpoint_key, pauses=False):
    """Lose the first response. Return the number of keys that the provider sees, and warnings."""
    keys = []

    async def charge(order, timeout=0) -> None:
        keys.append(key_of(current_execution()))
        if len(keys) == 1:
            raise TimeoutError(order, timeout)

    async def body(run):
        for number in 1, 2:
            *args, kwargs = form(charge, number)
            with suppress(TimeoutError):
                await run.checkpoint(*args, **kwargs)
            if pauses:
                await run.sleep("pause", HOUR)

    async with started(body) as execution:
        await execution.result()
        assert len(keys) == 2
        return len(set(keys)), (await execution.view()).warnings


@pytest.mark.parametrize("pauses", [False, True])
async def test_a_retry_with_an_explicit_key_charges_once(pauses):
    def retry(charge, attempt):
        return "charge", lambda: charge(7, timeout=10 * attempt), {}

    assert await charges(retry, lambda run: run.key_for("charge"), pauses) == (1, ())


@pytest.mark.parametrize("form", ITEMS)
async def test_the_next_item_gets_its_own_key(form):
    assert await charges(ITEMS[form]) == (2, ())


async def test_an_explicit_key_is_that_of_the_first_checkpoint_in_its_scope():
    async def body(run):
        with run.scope("order"):
            own = await run.checkpoint("charge", lambda: run.checkpoint_key)
            assert own == run.key_for("charge")
        assert own != run.key_for("charge")

    async with started(body) as execution:
        await execution.result()
