"""Durable tasks that release 0.13.0 has suspended; see `test_suspended_limits`."""

import asyncio
from datetime import timedelta

from support.tasks.time_limits import LIMITS, expires
from timeball.client import current_execution, task

EFFECTS: list[str] = []
LIMIT_S = 24 * 60
_LIMITS = {each.__name__: each for each in LIMITS}


async def act(what: str) -> str:
    EFFECTS.append(what)
    return what


@task
async def contract(limit: str) -> list[str]:
    """Collect signatures for 24 minutes, and close as many later."""
    run, seen = current_execution(), []

    async def step(what: str) -> None:
        seen.append(await run.checkpoint(what, act, what))

    async def signature(who: str) -> None:
        await step(f"ask {who}")
        await run.receive(who)
        await step(f"thank {who}")

    async def sign() -> None:
        winner, _ = await run.first(run.receive("agent"), run.receive("owner"))
        await step(f"thank {winner}")
        await asyncio.gather(signature("ann"), signature("bob"))

    await step("draft")
    await step("withdraw" if await expires(_LIMITS[limit], LIMIT_S, sign) else "publish")
    await run.sleep("objections", timedelta(minutes=24))
    await step("close")
    return sorted(seen)
