"""Times every page of the web UI on a small and on a large cluster, in turn."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

import aiohttp

from timeball.bench.load.driver import RunFailed
from timeball.bench.ui.browser import chromium, until_loaded
from timeball.client.messages import MAX_BATCH
from timeball.cluster.dev.local_cluster import LocalCluster

if TYPE_CHECKING:
    from playwright.async_api import Page

SMALL = 1_000
QUEUES = ("mail", "media", "billing", "reports")
TASKS = 10
SCHEDULES = 20
DEAD_EVERY = 97
"""About one execution in a hundred fails, spread over all tasks."""
DAY_MS = 86_400_000
ARCHIVE_TIMEOUT_S = 600


class _Filler:
    """Gives a cluster `size` pending and `size` archived executions, schedules and a workflow."""

    def __init__(self, session: aiohttp.ClientSession, url: str, size: int) -> None:
        self._session, self._url, self._size = session, url, size
        self._execution_id = ""

    async def fill(self) -> dict[str, str]:
        """Return the address of each page, by name."""
        await asyncio.gather(*map(self._fill_queue, QUEUES))
        await self._wait_for_archive()
        for number in range(SCHEDULES):
            job = {"schedule": {"type": "cron", "expression": f"{number} */2 * * *"}}
            schedule = await self._call("PUT", f"/v1/jobs/by-name/report-{number}", job)
        steps = {"first": {}, "second": {"after": ["first"]}}
        workflow = await self._call("POST", "/v1/workflows", {"steps": steps})
        targets = {
            "overview": "",
            "queue": f"queues/{QUEUES[0]}",
            "schedule": f"schedules/{schedule['job_id']}",
            "execution": f"executions/{self._execution_id}",
            "search": "executions?task=task-3&state=dead",
            "pending": "executions?state=unfinished",
            "workflow": f"workflows/{workflow['workflow_id']}",
        }
        lists = ("queues", "schedules", "executions", "workflows", "dead", "workers", "cluster")
        targets |= {name: name for name in lists}
        return {name: f"{self._url}/ui/#/{target}" for name, target in targets.items()}

    async def _fill_queue(self, queue: str) -> None:
        share = self._size // len(QUEUES)
        for first in range(0, share, MAX_BATCH):
            numbers = range(first, min(first + MAX_BATCH, share))
            jobs = [{"queue": queue, "task": f"task-{n % TASKS}", "payload": n} for n in numbers]
            later = [
                {**job, "schedule": {"type": "after", "delay_ms": DAY_MS + n * 100}}
                for n, job in zip(numbers, jobs, strict=True)
            ]
            await self._call("POST", "/v1/jobs/batch", {"jobs": later})
            await self._call("POST", "/v1/jobs/batch", {"jobs": jobs})
            left = len(jobs)
            while left > 0:
                left -= await self._run_some(queue)

    async def _run_some(self, queue: str) -> int:
        claim = {"queue": queue, "worker": f"{queue}-worker", "max_executions": MAX_BATCH}
        claimed = (await self._call("POST", "/v1/claims", claim))["executions"]
        reports: dict[str, list[dict[str, Any]]] = {"complete": [], "fail": []}
        for one in claimed:
            hold = {"execution_id": one["execution_id"], "token": one["token"]}
            if one["payload"] % DEAD_EVERY:
                reports["complete"].append(hold)
            else:
                reports["fail"].append(
                    {**hold, "error_type": "TimeoutError", "non_retryable": True}
                )
            self._execution_id = self._execution_id or one["execution_id"]
        for verb, items in reports.items():
            if items:
                await self._call("POST", f"/v1/executions/{verb}", {"items": items})
        return len(claimed)

    async def _wait_for_archive(self) -> None:
        wanted = self._size // len(QUEUES) * len(QUEUES)
        async with asyncio.timeout(ARCHIVE_TIMEOUT_S):
            while True:
                series = (await self._call("GET", "/v1/history/statistics"))["series"]
                totals = [one["total"] for one in series]
                if sum(total["succeeded"] + total["dead"] for total in totals) >= wanted:
                    return
                await asyncio.sleep(0.5)

    async def _call(self, method: str, path: str, body: object = None) -> Any:
        while True:
            async with self._session.request(method, self._url + path, json=body) as response:
                document = await response.json()
            if response.ok:
                return document
            if not document.get("retry_after_ms") or document.get("outcome") == "unknown":
                raise RunFailed(f"{method} {path}: {document}")
            await asyncio.sleep(document["retry_after_ms"] / 1000)


async def _load_ms(page: Page, url: str) -> float:
    await page.goto("about:blank")
    began = time.perf_counter()
    await page.goto(url)
    await until_loaded(page)
    elapsed_ms = (time.perf_counter() - began) * 1000
    if problems := await page.get_by_role("alert").all_inner_texts():
        raise RunFailed(f"{url} shows an error: {problems[0]}")
    return elapsed_ms


async def compare_page_loads(
    folder: Path, size: int, rounds: int, tell: Callable[[str], None]
) -> dict[str, Any]:
    """Return each page's median load time at both sizes, with its files in the browser's cache."""
    async with AsyncExitStack() as stack:
        page = await (await stack.enter_async_context(chromium())).new_page()
        addresses = []
        for name, each in (("small", SMALL), ("large", size)):
            tell(f"Filling a cluster with {each:,} pending and {each:,} finished executions")
            cluster = LocalCluster.in_directory(folder / name, limits={"max_pending": 2 * size})
            await stack.enter_async_context(cluster)
            session = await stack.enter_async_context(cluster.session())
            url = cluster.url(await cluster.leader())
            addresses.append(await _Filler(session, url, each).fill())
            await _load_ms(page, addresses[-1]["cluster"])
        tell("Loading the pages")
        pages = {}
        for name in addresses[0]:
            times = [[await _load_ms(page, one[name]) for one in addresses] for _ in range(rounds)]
            small, large = (statistics.median(column) for column in zip(*times, strict=True))
            ratio = round(large / small, 2)
            pages[name] = {"small_ms": round(small), "large_ms": round(large), "ratio": ratio}
    worst = max(figures["ratio"] for figures in pages.values())
    return {"sizes": [SMALL, size], "pages": pages, "worst_ratio": worst}
