"""The cluster benchmarks: each builds a plan, runs it with the driver, and computes results."""

import secrets
import time
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import msgspec

from timeball.bench.harness.console import Show, WorkloadFailed
from timeball.bench.harness.probes import SNAPSHOT_BYTES, SNAPSHOT_S, Samples, take_snapshot
from timeball.bench.load.accounting import out_of_order
from timeball.bench.load.backlogs import Backlog, enqueue_backlog
from timeball.bench.load.driver import RESTART_S, Driver, LoadRun, Observed, timed_restart
from timeball.bench.load.plan import LIMIT, MAX_EXECUTIONS, ClientKind, Fleet, Mode, Plan
from timeball.bench.load.results import (
    Figures,
    correctness,
    fire_lag_figures,
    longest_stalls,
    node_figures,
    run_context,
    submitter_figures,
    worker_figures,
)
from timeball.client.messages import MAX_BATCH, LimitUse, NewJob, RateLimit
from timeball.cluster.dev.timeouts import in_time

QUEUE = "bench"
LATER_QUEUE = "later"
LATER_MS = 86_400_000
"""Background jobs are due from this far ahead, spread over a period of the same length."""
CLAIM = 500
POLLERS = 32
POLLERS_UNBATCHED = 128
CREATES = 64
CREATES_OF_FLEET = 400
CREATES_UNBATCHED = 96
"""Maximum requests in flight per generator. By Little's law this bounds the rate: 64 single creates
that take 13 ms each give 4,900 a second, even on an idle cluster.
"""
PRELOAD_JOBS_PER_POST = 500
PRELOAD_MIN_MS = 1_500
PRELOAD_JOBS_PER_S = 5_000
"""The rate used to budget time for preloading. It is far below the actual rate."""
DELIVERED_PER_S = 20_000
"""A burst is observed for as long as delivery at this rate would take, or for a second."""
RECURRING_SLOWDOWN = 2
"""How many times as long schedules may take to be created."""
HEADROOM = 1_000_000
LIMIT_RATE = RateLimit(executions=10**8, per_ms=60_000)
"""Each key stays active for this period after its latest job."""
GATHERED_S = 0.01
MIN_GATHERED = 100


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """Options common to all cluster benchmarks."""

    urls: list[str] = []
    nodes: int = 3
    secure: bool = False
    archive: bool = True
    rate: float = 1_000.0
    seconds: float = 10.0
    warmup_s: float = 3.0
    mode: Mode = "steady"
    client: ClientKind = "raw"
    concurrency: int | None = None
    fleet: Fleet | None = None
    workers: int = 2
    submitters: int = 1
    batch: int | None = None
    """Jobs in a POST; None: see `jobs_per_post`."""
    claim: int | None = None
    """Maximum executions per claim. None means 1 if `batch` is 1, otherwise `CLAIM`."""
    pending: int = 0
    batch_task: int = 0
    limit_keys: int = 0
    limit_backlog: int = 0
    kill_leader_every_s: float = 0.0
    snapshot_meanwhile: bool = False
    executions: int = 10_000
    recurring: bool = False
    """Whether the executions of a burst are runs of daily schedules."""
    keyed: bool = False
    """Whether each of the other pending jobs has an idempotency key."""
    backlog: Backlog | None = None
    """What the pending jobs are, if they come from a task's `enqueue_many`."""
    memory_mib: int = 0
    """If not 0, each node plans for this much memory."""
    lowest: float = 10_000.0
    highest: float = 60_000.0
    p99_ms: float = 25.0
    give_up: bool = False
    """Whether the load ends with the measured window, even if not all jobs were submitted."""

    @property
    def jobs_per_post(self) -> int:
        """Jobs per request. The default is 10 ms worth of jobs, but at least 100."""
        gathered = max(MIN_GATHERED, int(self.rate * GATHERED_S))
        return self.batch or min(gathered, MAX_BATCH)

    @property
    def limits(self) -> dict[str, int]:
        """Cluster limits that are high enough for the run."""
        return {
            "max_pending": self.pending
            + self.limit_backlog
            + self.executions
            + self.total
            + HEADROOM,
        }

    @property
    def total(self) -> int:
        """Executions of the open loop, warm-up included."""
        return int(self.rate * (self.warmup_s + self.seconds))

    def driver(self, directory: Path, show: Show) -> AbstractAsyncContextManager[Driver]:
        """Drive the cluster at `urls`, or start one for these options."""
        return Driver.opened(
            directory,
            show,
            urls=self.urls,
            names=tuple("abc"[: self.nodes]),
            limits=self.limits,
            process={"memory_mib": self.memory_mib} if self.memory_mib else None,
            secure=self.secure,
            archive={"enabled": self.archive},
        )


def make_plan(driver: Driver, options: Options, **other: object) -> Plan:
    """Build a uniquely named plan from the options. `other` overrides them."""
    claim = options.claim or (1 if options.batch == 1 else CLAIM)
    fields: dict[str, object] = {
        "urls": driver.urls,
        "secure": options.secure,
        "name": secrets.token_hex(4),
        # Runs may share a cluster, and a worker must not get the jobs that another has left.
        "queue": f"{QUEUE}-{secrets.token_hex(3)}",
        "mode": options.mode,
        "submitters": options.submitters,
        "workers": options.workers,
        "jobs_per_post": options.jobs_per_post,
        "executions_per_claim": claim,
        # Single claims need more in flight, or their round trips would bound the rate.
        "pollers": POLLERS_UNBATCHED if claim == 1 else POLLERS,
        "submitter_connections": CREATES_UNBATCHED if options.batch == 1 else CREATES,
        **other,
    }
    if options.fleet is not None:
        # A fleet's jobs are due at once, so each is sent at its planned time and not ahead.
        fields |= {"fleet": options.fleet, "ahead_ms": 0, "submitter_connections": CREATES_OF_FLEET}
    plan = msgspec.convert(fields, Plan)
    if plan.total > MAX_EXECUTIONS:
        raise WorkloadFailed(f"{plan.total} executions exceed the maximum of {MAX_EXECUTIONS}")
    return plan


def _preload_ms(total: int) -> int:
    return PRELOAD_MIN_MS + total * 1000 // PRELOAD_JOBS_PER_S


async def _submit_far_ahead(
    driver: Driver, options: Options, total: int, **other: object
) -> Observed:
    """Create `total` jobs that are due far ahead, with no workers. `other` overrides the plan."""
    rate = total * 1000 / LATER_MS
    plan = make_plan(
        driver,
        options,
        queue=LATER_QUEUE,
        total=total,
        rate=rate,
        mode="preloaded",
        workers=0,
        **other,
    )
    # The window counts from the first due time, a day ahead. So it is empty and already over, and
    # the run ends with its last create.
    return await LoadRun(driver, plan).observe(LATER_MS, window_s=(-LATER_MS / 1000,) * 2)


async def fill(driver: Driver, options: Options) -> None:
    """Create the background jobs, which stay pending because they are due far ahead."""
    if not options.pending:
        return
    if options.backlog is not None:
        client = await driver.runner.client(driver.urls)
        await enqueue_backlog(client, options.backlog, options.pending, driver.show)
        return
    observed = await _submit_far_ahead(
        driver, options, options.pending, keyed=options.keyed, jobs_per_post=PRELOAD_JOBS_PER_POST
    )
    account = observed.merged.account
    if account.acknowledged != options.pending:
        raise WorkloadFailed(
            f"only {account.acknowledged} of {options.pending} other jobs were created"
        )


async def _set_up_limit(driver: Driver, queue: str, backlog: int) -> None:
    """Create a limit that the load never reaches, and a key that is at its limit with a backlog."""
    client = await driver.runner.client(driver.urls)
    await client.set_limit(LIMIT, max_concurrency=HEADROOM, rate_limit=LIMIT_RATE)
    if backlog:
        await client.set_limit(LIMIT, key=queue, max_concurrency=1)
        job = NewJob(queue=queue, limits=(LimitUse(LIMIT, queue),))
        # The extra job is the one that is claimed below.
        await client.create_many([job] * (backlog + 1))
        # This lease is never completed, so the key stays at its limit and the backlog waits.
        await client.claim(queue=queue, worker="backlog", lease_ms=3_600_000)


async def observe_fire_lag(driver: Driver, options: Options) -> Observed:
    """Run the open loop that the options describe."""
    total = options.total
    preloaded = options.mode == "preloaded"
    per_post = options.jobs_per_post
    if preloaded:
        per_post = max(per_post, PRELOAD_JOBS_PER_POST)
    plan = make_plan(
        driver,
        options,
        total=total,
        rate=options.rate,
        jobs_per_post=per_post,
        client=options.client,
        concurrency=options.concurrency,
        batch_task=options.batch_task,
        limit_keys=options.limit_keys,
        give_up_ms=int(1000 * (options.warmup_s + options.seconds)) if options.give_up else 0,
    )
    if options.limit_keys or options.limit_backlog:
        await _set_up_limit(driver, plan.queue, options.limit_backlog)
    lead_ms = _preload_ms(total) if preloaded else plan.ahead_ms + 1_000
    return await LoadRun(driver, plan).observe(
        lead_ms,
        window_s=(options.warmup_s, options.warmup_s + options.seconds),
        kill_leader_every_s=options.kill_leader_every_s,
        snapshots=options.snapshot_meanwhile,
    )


async def fire_lag(directory: Path, options: Options, show: Show) -> tuple[Figures, Observed]:
    """Measure fire lag at a fixed rate, from the due time until a worker has the lease."""
    async with options.driver(directory, show) as driver:
        await fill(driver, options)
        observed = await observe_fire_lag(driver, options)
        figures = fire_lag_figures(observed, driver)
    figures["settings"]["pending"] = options.pending
    # The figures would otherwise pass for the lag during a snapshot.
    if options.snapshot_meanwhile and not figures["snapshots"]["taken"]:
        raise WorkloadFailed("no snapshot was taken in the measured window")
    return figures, observed


async def submit(directory: Path, options: Options, show: Show) -> Figures:
    """Measure the maximum create rate, with jobs due far ahead and no workers."""
    async with options.driver(directory, show) as driver:
        observed = await _submit_far_ahead(driver, options, options.executions)
        began_ns = min(record.began_ns for record in observed.submitters)
        ended_ns = max(record.ended_ns for record in observed.submitters)
        seconds = (ended_ns - began_ns) / 1e9
        return {
            "jobs": observed.merged.account.acknowledged,
            "refused": observed.merged.account.refused,
            "seconds": round(seconds, 3),
            "jobs_per_s": round(observed.merged.account.acknowledged / seconds),
            "create_ms": submitter_figures(observed)["create_ms"],
            **run_context(observed, driver),
        }


async def claim(directory: Path, options: Options, show: Show) -> Figures:
    """Measure the maximum rate of claims and completions on a backlog that is already due."""
    async with options.driver(directory, show) as driver:
        # The workers start a second after the due time, so that firing is not part of the rate.
        observed = await _due_together(driver, options, hold_workers_ms=1_000)
        at_us = observed.merged.arrivals_us
        leases = observed.merged.account.delivered
        seconds = (at_us[-1] / 1000 - observed.go_ms) / 1000 if leases else 0.0
        return {
            "executions": observed.merged.account.delivered,
            **correctness(observed),
            "seconds_to_last_lease": round(seconds, 3),
            "leases_per_s": round(leases / seconds) if seconds else None,
            "workers": worker_figures(observed),
            **run_context(observed, driver),
        }


async def burst(directory: Path, options: Options, show: Show) -> Figures:
    """Make all executions due at the same time, with claims already waiting.

    They share one partition, in which the order is defined: the older job goes first.
    """
    async with options.driver(directory, show) as driver:
        observed = await _due_together(driver, options, hold_workers_ms=0)
        at_us = observed.merged.arrivals_us
        due_us = observed.start_ms * 1000
        return {
            "executions": observed.merged.account.delivered,
            **correctness(observed),
            "first_ms": round((at_us[0] - due_us) / 1000, 2) if at_us else None,
            "all_in_hands_ms": round((at_us[-1] - due_us) / 1000, 2) if at_us else None,
            "out_of_order": out_of_order(observed.merged),
            "changes_of_term": observed.terms,
            **node_figures(observed),
            **run_context(observed, driver),
        }


async def _due_together(driver: Driver, options: Options, hold_workers_ms: int) -> Observed:
    plan = make_plan(
        driver,
        options,
        total=options.executions,
        rate=0.0,
        mode="preloaded",
        jobs_per_post=PRELOAD_JOBS_PER_POST,
        partition_key="burst",
        recurring=options.recurring,
    )
    slowdown = RECURRING_SLOWDOWN if plan.recurring else 1
    return await LoadRun(driver, plan).observe(
        lead_ms=_preload_ms(plan.total * slowdown),
        window_s=(0.0, max(1.0, plan.total / DELIVERED_PER_S)),
        hold_workers_ms=hold_workers_ms,
    )


async def failover(directory: Path, options: Options, show: Show) -> tuple[Figures, Observed]:
    """Run the open loop while leaders are killed, and measure the gaps that workers see."""
    if not options.kill_leader_every_s:
        raise WorkloadFailed("the failover benchmark requires --kill-leader-every")
    figures, observed = await fire_lag(directory, options, show)
    if not observed.kills:
        raise WorkloadFailed("the window ended before a leader was killed")
    return figures, observed


async def scale(directory: Path, options: Options, show: Show) -> tuple[Figures, Observed]:
    """Many pending executions: their memory, the lag beside them, snapshots, restarts.

    With `keyed`, all but the lag is measured once more, in a second cluster whose pending jobs
    have idempotency keys. Raises WorkloadFailed when the cluster was not started here.
    """
    plain = msgspec.structs.replace(options, keyed=False)
    async with options.driver(directory, show) as driver:
        weight = await _measure_memory(driver, plain)
        observed = await observe_fire_lag(driver, plain)
        figures = fire_lag_figures(observed, driver)
        figures["scale"] = weight | await _save_and_restart(driver)
    if options.keyed:
        keyed_directory = directory / "keyed"
        keyed_directory.mkdir()
        async with options.driver(keyed_directory, show) as driver:
            figures["scale_with_keys"] = await _measure_memory(driver, options)
            figures["scale_with_keys"] |= await _save_and_restart(driver)
    figures["settings"]["pending"] = options.pending
    return figures, observed


async def _measure_memory(driver: Driver, options: Options) -> Figures:
    """Create the pending jobs and report their memory use."""
    if driver.cluster is None:
        raise WorkloadFailed("memory and restarts cannot be measured on an external cluster")
    empty = driver.usage()
    before = await driver.metrics()
    began = time.monotonic()
    await fill(driver, options)
    filled_s = time.monotonic() - began
    full = driver.usage()
    counted = (await driver.view()).state_bytes or 0
    return {
        "pending": options.pending,
        "fill_s": round(filled_s, 2),
        "fill_stall_ms": _longest_stall(before, await driver.metrics()),
        "rss_mb": {name: usage.rss_mb for name, usage in full.items()},
        "counted_bytes_per_pending": round(counted / max(1, options.pending)),
        "bytes_per_pending": {
            name: round((usage.rss_mb - empty[name].rss_mb) * 2**20 / max(1, options.pending))
            for name, usage in full.items()
        },
    }


async def _save_and_restart(driver: Driver) -> Figures:
    """Have each node take a snapshot, then end processes in two ways and start them again."""
    cluster = driver.cluster
    assert cluster is not None
    snapshots = {name: await _snapshot(driver, cluster.url(name)) for name in cluster.names}
    leader = (await driver.view()).node
    follower = next(name for name in cluster.names if name != leader)
    driver.show("Restarting a follower")
    await cluster.stop_node(follower)
    restart_s = await timed_restart(cluster, follower)
    driver.show("Killing all nodes, and starting them again")
    for name in cluster.names:
        await cluster.kill(name)
    return {
        "snapshots": snapshots,
        "restart_to_ready_s": restart_s,
        "power_off_to_serving_s": await timed_restart(cluster, *cluster.names),
    }


async def _snapshot(driver: Driver, url: str) -> Figures:
    """Measure one node's snapshot and the longest stall of any node."""
    driver.show("Taking a snapshot")
    before = await driver.metrics()
    taken = await in_time(f"a snapshot of {url}", take_snapshot(driver.session, url), RESTART_S)
    return {
        "mb": round(taken[SNAPSHOT_BYTES] / 2**20, 2),
        "s": round(taken[SNAPSHOT_S], 3),
        "stall_ms": _longest_stall(before, await driver.metrics()),
    }


def _longest_stall(before: dict[str, Samples], after: dict[str, Samples]) -> float | None:
    both = {name: (before[name], after[name]) for name in before.keys() & after.keys()}
    return max(longest_stalls(both).values(), default=None)
