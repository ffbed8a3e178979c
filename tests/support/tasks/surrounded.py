"""Tasks in processes, inside hooks that write to the file in a job's headers."""

import asyncio
from contextvars import ContextVar

from timeball.client import App, NonRetryable

app = App("surrounded", run_in="process")
tenant = ContextVar("tenant")
loops = set()


@app.around_run
def record_closing(run):
    try:
        yield
    finally:
        with open(run.headers["file"], "a") as file:
            print(len(loops), file=file)


@app.around_run
async def set_tenant(run):
    loops.add(asyncio.get_running_loop())
    tenant.set("acme")
    yield


@app.task
def greet(name: str) -> str:
    raise NonRetryable(f"{name} of {tenant.get()}")


@app.batch(size=2)
def greet_all(names: list[str]) -> list[str]:
    return [f"{name} of {tenant.get()}" for name in names]
