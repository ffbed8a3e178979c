"""Timers on a real cluster, set and cancelled in adversarial ways."""

import asyncio
import random
import time
from typing import Any

import aiohttp
import msgspec
import pytest

from support.api_keys import WORKER
from support.real_clusters import RealCluster

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def ask(session: aiohttp.ClientSession, method: str, url: str, body: Any = None) -> Any:
    """Return a response that is not a server error."""
    data = None if body is None else msgspec.json.encode(body)
    headers = {"Content-Type": "application/json"}
    async with session.request(method, url, data=data, headers=headers) as answer:
        raw = await answer.read()
        assert answer.status < 500, raw
        return msgspec.json.decode(raw)


async def test_job_cancelled_around_its_due_time_is_never_both_cancelled_and_delivered(
    shared_cluster: RealCluster,
) -> None:
    """Each job is cancelled or delivered, and a `cancelled` response means no delivery."""
    rng = random.Random(10)
    urls = shared_cluster.urls
    start_ms = time.time_ns() // 1_000_000 + 1_500
    jobs = [
        {"queue": "cancel-race", "schedule": {"type": "at", "time": start_ms + place}}
        for place in range(600)
    ]
    said: dict[str, list[str]] = {}
    fired: list[str] = []
    stop = asyncio.Event()

    async def work(session: aiohttp.ClientSession, url: str) -> None:
        request = {"queue": "cancel-race", "worker": "w", "max_executions": 20, "wait_ms": 300}
        while not stop.is_set():
            answer = await ask(session, "POST", f"{url}/v1/claims", request)
            fired.extend(execution["job_id"] for execution in answer["executions"])

    async def cancel(session: aiohttp.ClientSession, job_id: str, at_ms: int) -> None:
        await asyncio.sleep(max(at_ms / 1000 - time.time(), 0))
        answer = await ask(session, "DELETE", f"{rng.choice(urls)}/v1/jobs/{job_id}")
        said.setdefault(job_id, []).append(answer["status"])

    async with WORKER.session() as session:
        answer = await ask(session, "POST", f"{urls[0]}/v1/jobs/batch", {"jobs": jobs})
        ids = [result["job_id"] for result in answer["results"]]
        workers = [asyncio.create_task(work(session, url)) for url in urls * 2]
        await asyncio.gather(
            *(
                cancel(session, job_id, start_ms + place + rng.choice([-1, 0, 1]))
                for place, job_id in enumerate(ids)
                for _ in range(rng.choice([1, 1, 2]))
            )
        )
        stop.set()
        await asyncio.gather(*workers)
        for job_id, answers in said.items():
            assert set(answers) <= {"cancelled", "requested"}
            if answers[0] == "cancelled":
                assert job_id not in fired, "cancelled, and handed out"
        assert fired
        assert sorted(set(fired)) == sorted(fired)
        states = [
            (await ask(session, "GET", f"{urls[1]}/v1/jobs/{job_id}?consistency=strong"))["state"]
            for job_id in rng.sample(ids, 50)
        ]
        assert set(states) == {"cancelled"}
    assert len(said) == len(ids)
