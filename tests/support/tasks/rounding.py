"""Tasks in a process that set context variables: once for all jobs, or for one job."""

import decimal
from contextvars import ContextVar
from functools import cache

from timeball.client import App

app = App("rounding")
tenant: ContextVar[str] = ContextVar("tenant")


@cache
def set_up() -> None:
    decimal.getcontext().rounding = decimal.ROUND_HALF_UP


@app.task(run_in="process")
def price() -> str:
    set_up()
    return str(decimal.Decimal("2.665").quantize(decimal.Decimal("0.01")))


@app.task(run_in="process")
def tenant_of(name: str) -> str:
    return tenant.get("nobody")


@tenant_of.before_run
def enter_tenant(run) -> None:
    if name := run.arguments["name"]:
        tenant.set(name)


@app.task(run_in="process")
def work_for(name: str) -> str:
    if name:
        tenant.set(name)
    return tenant.get("nobody")
