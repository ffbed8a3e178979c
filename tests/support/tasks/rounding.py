"""Tasks in a process that set context variables: once for all jobs, or for one job."""

import decimal
from contextvars import ContextVar
from functools import cache

from timeball.client import App

app = App("rounding")
currency: ContextVar[str] = ContextVar("currency")
tenant: ContextVar[str] = ContextVar("tenant")


@cache
def set_up() -> None:
    decimal.getcontext().rounding = decimal.ROUND_HALF_UP
    currency.set("EUR")


@app.task(run_in="process")
def price() -> str:
    set_up()
    return f"{decimal.Decimal('2.665').quantize(decimal.Decimal('0.01'))} {currency.get('?')}"


@app.task(run_in="process")
def tenant_of(name: str) -> str:
    return tenant.get("nobody")


@tenant_of.before_run
def enter_tenant(run) -> None:
    if name := run.arguments["name"]:
        tenant.set(name)
