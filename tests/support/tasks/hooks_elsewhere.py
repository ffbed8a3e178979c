"""Hooks in a module that their task's module does not import."""

import os
from functools import partial

from support.tasks.hooked import recorded, recorded_in_thread


def record(kind, run):
    with open(run.headers["file"], "a") as file:
        print(kind, type(run.error).__name__, os.getpid(), file=file)


for kind in ("before_run", "after_run", "on_retry", "on_failure"):
    for one in (recorded, recorded_in_thread):
        getattr(one, kind)(partial(record, kind))
