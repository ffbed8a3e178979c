"""Measures fire lag with and without open overviews, in alternating runs on one cluster."""

from __future__ import annotations

import contextlib
import os
import statistics
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from timeball.bench.harness.console import Show, WorkloadFailed
from timeball.bench.load.driver import Driver
from timeball.bench.load.results import fire_lags
from timeball.bench.load.scenarios import Options, observe_fire_lag
from timeball.bench.ui.browser import chromium, until_loaded

if TYPE_CHECKING:
    from playwright.async_api import Browser

OVERVIEWS = 5


async def _lower_priority(browser: Browser) -> None:
    """Let the browser use only idle CPU time: users' browsers do not run on the nodes' machines."""
    session = await browser.new_browser_cdp_session()
    for process in (await session.send("SystemInfo.getProcessInfo"))["processInfo"]:
        for thread in _threads(process["id"]):
            with contextlib.suppress(ProcessLookupError):
                os.sched_setscheduler(thread, os.SCHED_IDLE, os.sched_param(0))


def _threads(pid: int) -> list[int]:
    return [int(path.name) for path in Path(f"/proc/{pid}/task").glob("*")]


@contextlib.asynccontextmanager
async def _overviews(url: str) -> AsyncIterator[list[int]]:
    """Keep the overviews open. Yields the statuses of the responses that they get from then on."""
    async with chromium() as browser:
        pages = [await browser.new_page() for _ in range(OVERVIEWS)]
        for page in pages:
            await page.goto(f"{url}/ui/")
            await until_loaded(page)
        await _lower_priority(browser)
        statuses: list[int] = []
        for page in pages:
            page.on("response", lambda response: statuses.append(response.status))
        yield statuses


async def _p99_ms(driver: Driver, options: Options) -> float:
    p99_ms = fire_lags(await observe_fire_lag(driver, options)).summary("p99")["p99"]
    if p99_ms is None:
        raise WorkloadFailed("no execution was delivered")
    return p99_ms


async def compare_fire_lag(
    directory: Path, options: Options, rounds: int, show: Show
) -> dict[str, Any]:
    """Return the p99 of every run, and the ratio of the medians. The overviews use the leader."""
    closed, opened, responses = [], [], []
    async with options.driver(directory, lambda *_: None) as driver:
        for number in range(rounds):
            for with_overviews in (False, True) if number % 2 == 0 else (True, False):
                show(f"Round {number + 1}, {'with' if with_overviews else 'without'} overviews")
                if not with_overviews:
                    closed.append(await _p99_ms(driver, options))
                    continue
                view = await driver.view()
                url = next(node.http_url for node in view.nodes if node.name == view.node)
                async with _overviews(url) as statuses:
                    opened.append(await _p99_ms(driver, options))
                if set(statuses) != {200}:
                    raise WorkloadFailed(
                        f"the overviews got these statuses: {sorted(set(statuses))}"
                    )
                responses.append(len(statuses))
    return {
        "rate": options.rate,
        "core": driver.core,
        "p99_ms_without": closed,
        "p99_ms_with": opened,
        "responses_to_overviews": responses,
        "ratio": round(statistics.median(opened) / statistics.median(closed), 2),
    }
