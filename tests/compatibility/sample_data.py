"""Fills a cluster with one record of every kind over HTTP, reads them back, and archives its files.

Everything that is still open (leases, retries, schedules, keys) lasts for an hour or more, so the
records do not change while a test reads them.
"""

import base64
import io
import time
import zipfile
from pathlib import Path

import aiohttp

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
LIMITS = {"claim_memory_ms": HOUR_MS, "request_memory_ms": HOUR_MS}
PAYLOAD = {"text": "é☃", "numbers": [1, -2, 2.5, 2**53], "nothing": None, "flag": True}
PER_NODE = (
    "applied_index",
    "ready",
    "oldest_due_ms",
    "waiting_claims",
    "held_back_by",
    "wait_reasons",
)
"""Response fields that are not part of the replicated state."""


class Api:
    """Plain JSON requests to one node."""

    def __init__(self, session: aiohttp.ClientSession, url: str) -> None:
        self._session = session
        self._url = url

    async def call(self, method: str, path: str, body=None):
        async with self._session.request(method, self._url + path, json=body) as response:
            assert response.status < 300, f"{method} {path}: {await response.text()}"
            return await response.json()

    async def post(self, path: str, **body):
        return await self.call("POST", path, body)

    async def get(self, path: str):
        separator = "&" if "?" in path else "?"
        found = await self.call("GET", f"{path}{separator}consistency=strong")
        (found.get("wait_reason") or {}).pop("waited_ms", None)  # it grows between two reads
        return {key: value for key, value in found.items() if key not in PER_NODE}

    async def metrics(self) -> str:
        async with self._session.get(f"{self._url}/metrics") as response:
            return await response.text()


async def fill(api: Api, prefix: str) -> dict:
    """Create the records under names that start with `prefix`; return what is left open."""
    await _finished_executions(api, prefix)
    await _recurring_jobs(api, prefix)
    await _queues_and_workers(api, prefix)
    job = {
        "queue": f"{prefix}-waiting",
        "payload": PAYLOAD,
        "schedule": {"type": "after", "delay_ms": 30 * DAY_MS},
        "priority": 8,
        "partition_key": "tenant-1",
        "concurrency_key": "account-2",
        "requires": ["gpu"],
        "tags": ["é", "monthly"],
        "timeout_ms": 9_000,
        "expires_after_ms": DAY_MS,
        "retry": {"backoff": "list", "delays_ms": [5, 50], "non_retryable_errors": ["KeyError"]},
    }
    keyed = {}
    for rule in ({"window_ms": DAY_MS}, {"scope": "queue"}, {"until": "job_ends"}):
        request = job | {"idempotency_key": f"{prefix}-{len(keyed)}", "idempotency": rule}
        keyed[(await api.post("/v1/jobs", **request))["job_id"]] = request
    batch = {"jobs": [{"queue": f"{prefix}-due", "payload": PAYLOAD}] * 2, "request_id": prefix}
    created = await api.post("/v1/jobs/batch", **batch)
    await api.post("/v1/jobs", queue=f"{prefix}-running")
    claim = _claim(f"{prefix}-running") | {"request_id": f"{prefix}-claim"}
    (leased,) = (await api.post("/v1/claims", **claim))["executions"]
    await _report(api, leased, "heartbeat", progress={"done": 3})
    return {
        "keyed": keyed,
        "batch": batch,
        "batch_job_ids": [result["job_id"] for result in created["results"]],
        "claim": claim,
        "leased": leased,
    }


def _claim(queue: str) -> dict:
    return {"queue": queue, "worker": "worker-1", "lease_ms": HOUR_MS, "wait_ms": 10_000}


async def _lease(api: Api, queue: str) -> dict:
    (delivery,) = (await api.post("/v1/claims", **_claim(queue)))["executions"]
    return delivery


async def _report(api: Api, delivery: dict, verb: str, **fields) -> None:
    path = f"/v1/executions/{delivery['execution_id']}/{verb}"
    await api.post(path, token=delivery["token"], **fields)


async def _finished_executions(api: Api, prefix: str) -> None:
    queue = f"{prefix}-work"
    error = {"error_type": "ValueError", "message": "bad input é", "backtrace": "line 1\nline 2"}
    await api.post("/v1/jobs", queue=queue, payload=PAYLOAD)
    await _report(api, await _lease(api, queue), "release")
    await _report(api, await _lease(api, queue), "fail", retry_after_ms=0, **error)
    last = await _lease(api, queue)
    await _report(api, last, "start")
    await _report(api, last, "complete", result=PAYLOAD)
    await api.post("/v1/jobs", queue=queue)
    await _report(api, await _lease(api, queue), "fail", retry_after_ms=DAY_MS, **error)
    await api.post("/v1/jobs", queue=queue, retry={"max_attempts": 1})
    dead = await _lease(api, queue)
    await _report(api, dead, "fail", **error)
    await api.post("/v1/dead/replay", execution_ids=[dead["execution_id"]])
    await _report(api, await _lease(api, queue), "fail", non_retryable=True, **error)
    await api.post("/v1/jobs", queue=queue, retry={"initial_ms": 0})
    await api.post("/v1/claims", **_claim(queue) | {"lease_ms": 500})
    await _report(api, await _lease(api, queue), "complete")  # after that lease has expired
    cancelled = await api.post("/v1/jobs", queue=queue)
    await api.call("DELETE", f"/v1/jobs/{cancelled['job_id']}")


async def _recurring_jobs(api: Api, prefix: str) -> None:
    queue, now_ms = f"{prefix}-recurring", time.time_ns() // 1_000_000
    leap_days = {"type": "cron", "expression": "30 2 29 2 *", "time_zone": "Europe/Berlin"}
    weekly = {"type": "every", "interval_ms": 7 * DAY_MS, "anchor": now_ms - 15 * DAY_MS}
    union = {
        "type": "union",
        "schedules": [leap_days, weekly, {"type": "at", "times": [now_ms + 3 * DAY_MS]}],
        "exclude": [
            {"type": "dates", "dates": ["2099-12-24"]},
            {"type": "window", "expression": "* * 1 1 *"},
        ],
        "jitter_ms": 700,
        "max_runs": 90,
        "catch_up": "all",
        "overlap": "skip",
        "pause_on_failure": True,
    }
    named = await api.call(
        "PUT", f"/v1/jobs/by-name/{prefix}-report", {"queue": queue, "schedule": union}
    )
    await api.post(f"/v1/jobs/{named['job_id']}/trigger")
    await _report(api, await _lease(api, queue), "complete", result="triggered")
    await api.call("PATCH", f"/v1/jobs/{named['job_id']}", {"payload": PAYLOAD, "priority": 2})
    every = await api.post("/v1/jobs", queue=queue, schedule=weekly)
    await api.post(
        f"/v1/jobs/{every['job_id']}/backfill", start=now_ms - 9 * DAY_MS, until=now_ms - HOUR_MS
    )
    paused = await api.post("/v1/jobs", queue=queue, schedule=leap_days)
    await api.post(f"/v1/jobs/{paused['job_id']}/pause", reason="maintenance")


async def _queues_and_workers(api: Api, prefix: str) -> None:
    settings = {
        "max_concurrency": 7,
        "max_concurrency_per_key": 2,
        "rate_limit": {"executions": 5, "per_ms": 2_000, "burst": 3},
    }
    await api.call("PUT", f"/v1/queues/{prefix}-limited", settings)
    await api.post(f"/v1/queues/{prefix}-limited/pause")
    await api.post(f"/v1/workers/{prefix}-worker/quiet")


async def read_all(api: Api, prefixes) -> dict:
    """Every record that the cluster holds, by the path that returns it."""
    paths = ["/v1/dead"]
    for job in (await api.get("/v1/jobs?limit=1000"))["jobs"]:
        paths += [f"/v1/jobs/{job['job_id']}", f"/v1/executions?job={job['job_id']}"]
    paths += [f"/v1/queues/{one['name']}" for one in (await api.get("/v1/queues"))["queues"]]
    for prefix in prefixes:
        paths += [f"/v1/jobs/by-name/{prefix}-report", f"/v1/workers/{prefix}-worker"]
    records = {path: await api.get(path) for path in paths}
    return records | {"/v1/cluster": {"totals": (await api.get("/v1/cluster"))["totals"]}}


def pack(directory: Path) -> str:
    """Archive the files under a directory, except logs, as text: zip, then base64."""
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w", zipfile.ZIP_DEFLATED) as writer:
        for path in sorted(directory.rglob("*")):
            if path.suffix != ".log":
                writer.write(path, path.relative_to(directory))
    return base64.encodebytes(archive.getvalue()).decode("ascii")


def unpack(text: str, directory: Path) -> None:
    with zipfile.ZipFile(io.BytesIO(base64.b64decode(text))) as reader:
        reader.extractall(directory)
