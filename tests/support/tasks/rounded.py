"""A task in a process whose module sets a context variable on import."""

import decimal
import multiprocessing

from timeball.client import task

if multiprocessing.parent_process() is not None:
    decimal.setcontext(decimal.Context(prec=2))


@task(run_in="process")
def third() -> str:
    return str(decimal.Decimal(1) / 3)
