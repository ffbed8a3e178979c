"""Tasks that look at Flask's context in a process, which pushes one on import."""

import multiprocessing
from contextvars import ContextVar

from flask import Flask, g

from timeball.client import task

web = Flask(__name__)
tenant = ContextVar("tenant", default=None)
if multiprocessing.parent_process() is not None:
    web.app_context().push()


@task(run_in="process")
def swap_customer(name: str) -> list:
    before = [g.get("customer"), tenant.get()]
    g.customer = name
    tenant.set(name)
    return before
