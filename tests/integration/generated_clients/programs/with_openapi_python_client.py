"""Creates and runs jobs with the client that openapi-python-client makes."""

import json
import os

from timeball_client import AuthenticatedClient, models
from timeball_client.api.executions import get_execution
from timeball_client.api.jobs import create_job, get_job, list_jobs
from timeball_client.api.workers import claim_executions, complete_execution, heartbeat_execution

QUEUE = os.environ["QUEUE"]
app = AuthenticatedClient(os.environ["URL"], os.environ["APP_KEY"])
worker = AuthenticatedClient(os.environ["URL"], os.environ["WORKER_KEY"])


def create(schedule):
    job = models.NewJob(queue=QUEUE, payload={"order": 7}, schedule=schedule)
    return create_job.sync(client=app, body=job)


def complete(**fields):
    body = models.SingleSuccess(**fields)
    return complete_execution.sync(held.execution_id, client=worker, body=body)


cron = create(models.Cron(models.CronType.CRON, "0 9 29 2 *", until=7_258_118_400_000))
delayed = create(models.After(models.AfterType.AFTER, delay_ms=200))

claim = models.Claim(worker="generated", queue=QUEUE, wait_ms=20_000)
(held,) = claim_executions.sync(client=worker, body=claim).executions
beat = heartbeat_execution.sync(
    held.execution_id, client=worker, body=models.SingleBeat(token=held.token)
)

refusal = complete(token=held.token - 1)
report = complete(token=held.token, result={"charged": held.payload})

listed = list_jobs.sync(
    client=app,
    queue=QUEUE,
    created_after=held.due_ms - 3_600_000,
    created_before="2200-01-01T00:00:00Z",
)
seen = {
    "token": held.token,
    "heartbeat": beat.verdict,
    "stale": refusal.type_,
    "report": report.verdict,
    "result": get_execution.sync(delayed.execution_id, client=app).result,
    "cron": get_job.sync(cron.job_id, client=app).schedule.expression,
    "listed": len(listed.jobs),
}
print(json.dumps(seen))
