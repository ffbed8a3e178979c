"""A durable task that release 0.9.0 has suspended; see `test_suspended_tasks`."""

from dataclasses import dataclass

from support.tasks.durable import DAY, double
from timeball.client import current_execution, task

EFFECTS: list[str] = []


@dataclass
class Receipt:
    who: str


async def pay(who: str) -> Receipt:
    EFFECTS.append(who)
    if who == "eve":
        raise ConnectionError("declined")
    return Receipt(who)


@task
async def payroll(names: list[str]) -> list[object]:
    run, outcomes = current_execution(), []
    for who in names:
        try:
            outcomes.append((await run.checkpoint("pay", pay, who)).who)
        except ConnectionError as error:
            outcomes.append(str(error))
    outcomes.append(await run.call("double", double.step(2)))
    await run.sleep("pause", DAY)
    outcomes.append(await run.receive("approval", str))
    return [*outcomes, (await run.checkpoint("pay", pay, "joe")).who]
