"""The tools of the agent that `scenario` kills, and the program that runs its workers.

    python -m support.agents.shop MODULE

MODULE has `async def ask(question: str, model_url: str) -> str`. That runs a framework's agent with
the tools `look_up` and `refund`, and writes its text to the stream "tokens".
"""

import asyncio
import importlib
import os
import sys
import uuid
from pathlib import Path

from timeball.client import current_execution, run_worker, task
from timeball.client.agents import uses_durable_calls

EFFECTS = "SHOP_EFFECTS"
"""The variable that names the file in which the tools record what they do."""


def record(effect):
    """Return the effect, with a word that another call would not return."""
    line = f"{effect} {uuid.uuid4().hex[:8]}"
    with Path(os.environ[EFFECTS]).open("a") as effects:
        effects.write(f"{line}\n")
    return line


def is_first_try(item):
    return Path(os.environ[EFFECTS]).read_text().count(f"looked up {item}") == 1


async def look_up(item: str) -> str:
    """Look up an item."""
    found = record(f"looked up {item}")
    if item == "slow" and is_first_try(item):
        await asyncio.Event().wait()  # until the worker is killed
    return found


@uses_durable_calls
async def refund(order: int) -> str:
    """Refund an order, if a person approves."""
    run = current_execution()
    await run.checkpoint("ask", record, f"asked about {order}")
    if not await run.receive(f"approval {order}", bool):
        return f"declined {order}"
    return await run.checkpoint("pay", record, f"refunded {order}")


def main(module):
    """Fork a worker whenever the last one has ended, because a framework is slow to import."""
    ask = importlib.import_module(module).ask
    support = task(ask, name="support", queue="support")
    while sys.stdin.readline():
        if (pid := os.fork()) == 0:
            print(os.getpid(), flush=True)
            run_worker([support], lease_ms=3_000)
            return
        os.waitpid(pid, 0)


if __name__ == "__main__":
    main(sys.argv[1])
