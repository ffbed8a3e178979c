"""Creates and runs jobs with the client that OpenAPI Generator makes for Python."""

import json
import os

import openapi_client as api

QUEUE = os.environ["QUEUE"]


def with_key(variable):
    configuration = api.Configuration(
        host=os.environ["URL"],
        access_token=os.environ[variable],
        ssl_ca_cert=os.environ["SSL_CERT_FILE"],
    )
    return api.ApiClient(configuration)


app = with_key("APP_KEY")
jobs = api.JobsApi(app)
workers = api.WorkersApi(with_key("WORKER_KEY"))


def create(schedule):
    job = api.NewJob(queue=QUEUE, payload={"order": 7}, schedule=api.NewJobSchedule(schedule))
    return jobs.create_job(job)


until = api.NewJobExpiresAt(7_258_118_400_000)
cron = create(api.Cron(type="cron", expression="0 9 29 2 *", until=until))
delayed = create(api.After(type="after", delay_ms=200))

claim = api.Claim(worker="generated", queue=QUEUE, wait_ms=20_000)
(held,) = workers.claim_executions(claim).executions
beat = workers.heartbeat_execution(held.execution_id, api.SingleBeat(token=held.token))

stale = None
try:
    workers.complete_execution(held.execution_id, api.SingleSuccess(token=held.token - 1))
except api.ApiException as refusal:
    stale = refusal.data.type
success = api.SingleSuccess(token=held.token, result={"charged": held.payload})
report = workers.complete_execution(held.execution_id, success)

listed = jobs.list_jobs(
    queue=QUEUE, created_after=held.due_ms - 3_600_000, created_before="2200-01-01T00:00:00Z"
)
seen = {
    "token": held.token,
    "heartbeat": beat.verdict,
    "stale": stale,
    "report": report.verdict,
    "result": api.ExecutionsApi(app).get_execution(delayed.execution_id).result,
    "cron": jobs.get_job(cron.job_id).schedule.actual_instance.expression,
    "listed": len(listed.jobs),
}
print(json.dumps(seen))
