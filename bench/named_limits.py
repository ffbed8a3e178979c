"""Calls a rate-limited mock API from three workers through failovers, and counts its 429s."""

import asyncio
import time
from collections import defaultdict
from datetime import timedelta
from functools import partial
from pathlib import Path

import aiohttp
import click
import msgspec
from aiohttp import web

from timeball.bench.harness.console import keep_option
from timeball.bench.harness.polling import ELECTION_S, POLL_S
from timeball.bench.harness.runner import Runner, run_trial, violated
from timeball.bench.harness.worker_process import WorkerSetup
from timeball.client import App, Client, RateLimit, Worker
from timeball.client.cli.options import option
from timeball.cluster.dev.timeouts import waiting_for

CUSTOMERS = 50
PER_CUSTOMER = 20
TOTAL = 500
URGENT_CUSTOMERS = 10
"""Their jobs have a higher priority, so they run at the limit of a customer."""
WORKERS = 3
MIN_USED = 0.9
_SETTINGS_FILE = "api.json"


class Report(msgspec.Struct):
    """The figures of one run."""

    requests: int
    refused: int
    used: float
    """The share of the API's total rate that was used while the cluster had a leader."""
    margin_ms: int
    needed_margin_ms: int
    """How much closer together requests have arrived than the limits let them start."""
    leaderless_s: list[float]

    @property
    def violations(self) -> list[str]:
        checks = {
            "the API responded with 429": not self.refused,
            f"less than {MIN_USED:.0%} of the rate was used": self.used >= MIN_USED,
        }
        return violated(checks)


class MockApi:
    """Refuses a request if the last second has the most that its customer, or all, may make."""

    def __init__(self) -> None:
        self.accepted: defaultdict[str, list[float]] = defaultdict(list)
        """The times of the requests by customer, and of all under ""."""
        self.refused = 0
        self.shortest_window_s = 2.0

    async def respond(self, request: web.Request) -> web.Response:
        now_s = time.monotonic()
        customer = request.match_info["customer"]
        windows = [(self.accepted[customer], PER_CUSTOMER), (self.accepted[""], TOTAL)]
        spans = [now_s - times[-most] for times, most in windows if len(times) >= most]
        self.shortest_window_s = min([self.shortest_window_s, *spans])
        if any(span_s < 1 for span_s in spans):
            self.refused += 1
            return web.Response(status=429)
        # Only accepted requests use up the API's rate.
        for times, _ in windows:
            times.append(now_s)
        return web.Response()


def _app(margin_ms: int, session: aiohttp.ClientSession) -> App:
    app = App("partner")
    # A limit counts starts, and the API counts arrivals. Their delays differ, so requests can
    # arrive closer together than they started.
    period = timedelta(seconds=1, milliseconds=margin_ms)
    each = app.limit("customer", rate_limit=RateLimit(executions=PER_CUSTOMER, per=period))
    total = app.limit("total", rate_limit=RateLimit(executions=TOTAL, per=period))

    @app.task(name="call", limits=[each.per("customer"), total])
    async def call(customer: int) -> None:
        (await session.get(f"/{customer}")).release()

    return app


async def work(setup: WorkerSetup) -> None:
    """Work until SIGTERM."""
    settings = await asyncio.to_thread(Path(setup.directory, _SETTINGS_FILE).read_bytes)
    url, margin_ms = msgspec.json.decode(settings)
    async with aiohttp.ClientSession(url) as session, Client(setup.urls) as client:
        await Worker(client, tasks=_app(margin_ms, session), concurrency=16, name=setup.name).run()


async def _serve(api: MockApi, runner: Runner) -> str:
    application = web.Application()
    application.router.add_get("/{customer}", api.respond)
    server = web.AppRunner(application, access_log=None)
    await server.setup()
    runner.push_async_callback(server.cleanup)
    await web.TCPSite(server, "127.0.0.1", 0).start()
    return f"http://127.0.0.1:{server.addresses[0][1]}"


async def _are_ready(client: Client) -> bool:
    workers = [each async for each in client.workers()]
    return len(workers) == WORKERS and "total" in [each.name async for each in client.limits()]


async def _submit(client: Client, app: App, seconds: int) -> None:
    """Submit more jobs than can start in the time."""
    call = app.tasks["call"]
    others = range(URGENT_CUSTOMERS, CUSTOMERS)
    urgent = [(customer,) for customer in range(URGENT_CUSTOMERS)] * PER_CUSTOMER * (seconds + 2)
    # These customers alone cannot use the total rate, so the others make that limit bind too.
    await call.with_options(priority=9).submit_many(client, urgent)
    rounds = (TOTAL - URGENT_CUSTOMERS * PER_CUSTOMER) * (seconds + 2) // len(others)
    await call.submit_many(client, [(customer,) for customer in others] * rounds)


async def trial(seconds: int, failovers: int, margin_ms: int, runner: Runner) -> Report:
    """Run for `seconds`, and kill the leader at even intervals."""
    api = MockApi()
    cluster = await runner.cluster()
    settings = msgspec.json.encode((await _serve(api, runner), margin_ms))
    await asyncio.to_thread((runner.directory / _SETTINGS_FILE).write_bytes, settings)
    client = await runner.client(cluster.urls)
    nodes = await runner.nodes(cluster)
    workers = runner.workers(work, cluster.urls, lease_ms=5_000)
    for _ in range(WORKERS):
        await workers.add()
    async with waiting_for("the workers to declare the limits", 2 * ELECTION_S):
        while not await _are_ready(client):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
    runner.show("Submitting jobs")
    # No job may start before the clock does, or its request would inflate the used share.
    await client.pause_limit("total")
    # This process only submits the task, and never runs it.
    async with aiohttp.ClientSession() as unused:
        await _submit(client, _app(margin_ms, unused), seconds)
    await client.resume_limit("total")
    began_s = time.monotonic()
    gaps = []
    for number in range(1, failovers + 1):
        runner.show(f"Calling the API until failover {number}")
        await asyncio.sleep(began_s + seconds * number / (failovers + 1) - time.monotonic())
        leader = await nodes.leader()
        killed_s = time.monotonic()
        await cluster.kill(leader.node)
        await nodes.leader(above_term=leader.term)
        gaps.append(time.monotonic() - killed_s)
        # This does not wait for the node, so that the failovers keep their planned times.
        await cluster.start_node(leader.node)
    runner.show("Calling the API")
    await asyncio.sleep(began_s + seconds - time.monotonic())
    requests = len(api.accepted[""])
    # No job can start without a leader, so those gaps do not count against the used share.
    led_s = time.monotonic() - began_s - sum(gaps)
    return Report(
        requests=requests,
        refused=api.refused,
        used=round(requests / (TOTAL * led_s), 3),
        margin_ms=margin_ms,
        needed_margin_ms=max(round(1_000 * (1 - api.shortest_window_s)) + margin_ms, 0),
        leaderless_s=[round(gap_s, 2) for gap_s in gaps],
    )


@click.command()
@option("--seconds", "How long the workers call the API.", click.IntRange(2, 600), default=120)
@option("--failovers", "How often the leader is killed.", click.IntRange(0, 10), default=2)
@option(
    "--margin-ms",
    "How much longer than a second the limits' period is.",
    click.IntRange(0),
    default=60,
)
@keep_option("logs and data")
def limits(seconds: int, failovers: int, margin_ms: int, keep: Path | None) -> None:
    """Call a mock API that allows 20 requests a second for each of 50 customers, and 500 in all.

    Prints one JSON object. Exits with 1 if the API responded with a 429, or if less than 90 % of
    its rate was used while the cluster had a leader.
    """
    run_trial("limits", partial(trial, seconds, failovers, margin_ms), keep)
