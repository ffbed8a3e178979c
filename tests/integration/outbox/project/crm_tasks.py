"""Imports that fan out. As a script, it does what the site would: see `COMMANDS`.

Each run appends its tenant, its job's id and the time to `runs`. Each sign-up appends its tenant
and the time of its commit to `commits`.
"""

import asyncio
import sys
import time
from datetime import timedelta
from pathlib import Path

import django
from django.db import transaction

from timeball import App, Every, current_execution

app = App("crm", tenant="org_id")
FLOOD_JOB_S = 1


def note(name: str, *words: object) -> None:
    with Path(name).open("a") as file:
        file.write(" ".join(map(str, (*words, time.time_ns()))) + "\n")


async def note_run() -> None:
    run = current_execution()
    note("runs", run.tenant, run.job_id)
    if run.tenant == "flood":
        await asyncio.sleep(FLOOD_JOB_S)


@app.task
async def import_lead(org_id: str, address: str, import_id: str = "") -> None:
    await note_run()
    for _ in range(2):
        current_execution().follow_up(score.step(address))


@app.task
async def score(address: str) -> str:
    await note_run()
    return address


def upload(org_id, address, count):
    with transaction.atomic():
        import_lead.enqueue_many([(org_id, address, "import-1")] * int(count))
        import_lead.put_schedule(f"sync-{org_id}", Every(timedelta(days=1)), org_id, address)


def sign_up(count):
    for number in range(int(count)):
        with transaction.atomic():
            import_lead.enqueue(f"org-{number}", f"lead-{number}@example.com")
        note("commits", f"org-{number}")


def close_account(org_id):
    import_lead.delete_schedule(f"sync-{org_id}")


COMMANDS = {each.__name__: each for each in (upload, sign_up, close_account)}

if __name__ == "__main__":
    django.setup()
    COMMANDS[sys.argv[1]](*sys.argv[2:])
