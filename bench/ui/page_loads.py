"""Times every page of the web UI on a small and on a large cluster, in turn."""

from __future__ import annotations

import asyncio
import statistics
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from timeball.bench.harness.console import Show, WorkloadFailed
from timeball.bench.ui.browser import LOADED, chromium, until_loaded
from timeball.client import Client
from timeball.client.messages import MAX_BATCH, After, Cron, Failure, NewJob, NewStep, Success
from timeball.cluster.dev.local_cluster import LocalCluster
from timeball.cluster.dev.time_limits import waiting_for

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
_STOPWATCH = f"""
new MutationObserver((_, observer) => {{
  if (!document.querySelector("{LOADED}")) return;
  observer.disconnect();
  const calls = performance.getEntriesByType("resource").filter((one) => one.name.includes("/v1/"));
  const waits = calls.map((one) => one.responseStart - one.requestStart);
  window.loadTimes = [performance.now(), Math.max(0, ...waits)];
}}).observe(document, {{ childList: true, subtree: true, attributes: true }});
"""
"""Takes the time in the page, because Playwright notices a change up to half a second late."""


class _Filler:
    """Gives a cluster `size` pending and `size` archived executions, schedules and a workflow."""

    def __init__(self, client: Client, size: int) -> None:
        self._client, self._size = client, size
        self._execution_id = ""

    async def fill(self, url: str) -> dict[str, str]:
        """Return the address of each page on the node at `url`, by name."""
        await asyncio.gather(*map(self._fill_queue, QUEUES))
        await self._wait_for_archive()
        for number in range(SCHEDULES):
            cron = Cron(f"{number} */2 * * *")
            schedule = await self._client.put_job(f"report-{number}", schedule=cron)
        steps = {"first": NewStep(), "second": NewStep(after=("first",))}
        workflow = await self._client.create_workflow(steps)
        targets = {
            "overview": "",
            "queue": f"queues/{QUEUES[0]}",
            "schedule": f"schedules/{schedule.job_id}",
            "execution": f"executions/{self._execution_id}",
            "search": "executions?task=task-3&state=dead",
            "pending": "executions?state=unfinished",
            "workflow": f"workflows/{workflow.workflow_id}",
        }
        lists = ("queues", "schedules", "executions", "workflows", "dead", "workers", "cluster")
        targets |= {name: name for name in lists}
        return {name: f"{url}/ui/#/{target}" for name, target in targets.items()}

    async def _fill_queue(self, queue: str) -> None:
        share = self._size // len(QUEUES)
        for first in range(0, share, MAX_BATCH):
            numbers = range(first, min(first + MAX_BATCH, share))
            jobs = [NewJob(queue=queue, task=f"task-{n % TASKS}", payload=n) for n in numbers]
            later = [replace(job, schedule=After(DAY_MS + job.payload * 100)) for job in jobs]
            await self._client.create_many(later)
            await self._client.create_many(jobs)
            left = len(jobs)
            while left > 0:
                left -= await self._run_some(queue)

    async def _run_some(self, queue: str) -> int:
        client = self._client
        claimed = await client.claim(
            queue=queue, worker=f"{queue}-worker", max_executions=MAX_BATCH
        )
        successes, failures = [], []
        for one in claimed.executions:
            hold = (one.execution_id, one.token)
            if one.payload % DEAD_EVERY:
                successes.append(Success(*hold))
            else:
                failures.append(Failure(*hold, error_type="TimeoutError", non_retryable=True))
            self._execution_id = self._execution_id or one.execution_id
        await client.complete(successes)
        await client.fail(failures)
        return len(claimed.executions)

    async def _wait_for_archive(self) -> None:
        wanted = self._size // len(QUEUES) * len(QUEUES)
        async with waiting_for(f"the archive to have {wanted:,} executions", ARCHIVE_TIMEOUT_S):
            while True:
                series = (await self._client.statistics()).series
                if sum(one.total.succeeded + one.total.dead for one in series) >= wanted:
                    return
                await asyncio.sleep(0.5)


class _Load(NamedTuple):
    total_ms: float
    api_ms: float
    """The slowest response of the node."""


async def _load(page: Page, url: str) -> _Load:
    await page.goto("about:blank")
    await page.goto(url)
    await until_loaded(page)
    if problems := await page.get_by_role("alert").all_inner_texts():
        raise WorkloadFailed(f"{url} shows an error: {problems[0]}")
    return _Load(*await page.evaluate("window.loadTimes"))


def _compare(small: Sequence[_Load], large: Sequence[_Load]) -> dict[str, Any]:
    totals = [statistics.median(load.total_ms for load in each) for each in (small, large)]
    waits = [statistics.median(load.api_ms for load in each) for each in (small, large)]
    return {
        "load_ms": [round(total) for total in totals],
        "slowest_response_ms": [round(wait, 1) for wait in waits],
        "ratio": round(totals[1] / totals[0], 2),
    }


async def compare_page_loads(directory: Path, size: int, rounds: int, show: Show) -> dict[str, Any]:
    """Return each page's median load time at both sizes, with its files in the browser's cache."""
    limits = {"max_pending": 2 * (size + len(QUEUES) * MAX_BATCH)}
    async with AsyncExitStack() as stack:
        page = await (await stack.enter_async_context(chromium())).new_page()
        await page.add_init_script(_STOPWATCH)
        addresses = []
        for name, each in (("small", SMALL), ("large", size)):
            show(f"Filling a cluster with {each:,} pending and {each:,} finished executions")
            cluster = LocalCluster.in_directory(directory / name, limits=limits)
            await stack.enter_async_context(cluster)
            url = cluster.url(await cluster.leader())
            async with Client(url, timeout_ms=120_000) as client:
                addresses.append(await _Filler(client, each).fill(url))
            await _load(page, addresses[-1]["cluster"])
        pages = {}
        for name in addresses[0]:
            loads = [[await _load(page, one[name]) for one in addresses] for _ in range(rounds)]
            pages[name] = _compare(*zip(*loads, strict=True))
            show(f"{name}: {pages[name]}")
    worst = max(figures["ratio"] for figures in pages.values())
    return {"sizes": [SMALL, size], "pages": pages, "worst_ratio": worst}
