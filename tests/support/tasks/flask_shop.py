"""A task that looks at Flask's context in a process, whose first job pushes one."""

from contextvars import ContextVar
from functools import cache

from flask import Flask, g

from timeball.client import task

tenant = ContextVar("tenant", default=None)


@cache
def set_up() -> None:
    Flask(__name__).app_context().push()


@task(run_in="process")
def swap_customer(name: str) -> list:
    set_up()
    before = [g.get("customer"), tenant.get()]
    g.customer = name
    tenant.set(name)
    return before
