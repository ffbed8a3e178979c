"""Grows one node to three and five, and shrinks to three other ones, under a steady load.

Nobody may notice: each node's history is compared with what clients and workers observed.

Node `a` has TLS and API keys, and gets `b`, `c`, `d` and `e`. Then `f` replaces `a`, and `b` and
`c` leave. The changes are 10 s apart, and at least one removes the leader. The leader takes a
snapshot before each addition, so the later nodes cannot get the early jobs from its log. Memory
keeps only the last 10 s of jobs, so their history must come from the archive.

One process submits 50 batches of jobs and two workflows a second, without waiting for responses. A
worker process runs them, and two periodic tasks. Both use the client's default timeouts and
retries, and know the URLs of all six nodes from the start. The exit code is 1 if:

- a call fails, the worker logs a warning, a node logs an error, or a removed node does not exit
  with 5;
- a job starts more than 2 s after its create was sent, or a step or periodic run that long after it
  was due;
- one of the rules `early`, `double_accepted`, `stale_accepted`, `tokens`, `undelivered` and
  `replicas` is violated;
- the history of `d`, `e` or `f` lacks a job, step, periodic run or accepted completion, has one
  twice, or has a wrong result.
"""

import asyncio
import os
import time
from collections import Counter
from collections.abc import Awaitable, Collection, Mapping, Sequence
from contextlib import suppress
from itertools import chain, count, pairwise, product
from pathlib import Path

import click
import msgspec

from timeball.bench.harness.console import keep_option
from timeball.bench.harness.polling import IDLE_POLL_S, PAGE_SIZE, Nodes
from timeball.bench.harness.probes import begin_snapshot
from timeball.bench.harness.recording_client import APPLICATION_DEFAULTS, RecordingClient
from timeball.bench.harness.refusals import BenchCluster
from timeball.bench.harness.runner import Runner, run_trial
from timeball.bench.harness.worker_process import WorkerProcess, WorkerSetup
from timeball.bench.verify.checkers import check
from timeball.bench.verify.history import (
    FinalState,
    HandlerStarted,
    history_files,
    read_history,
    wall_clock_us,
)
from timeball.bench.verify.run import Run, grouped, instant_ms
from timeball.client import Client, Cron, Every, ExecutionContext, Worker, task
from timeball.client.cli.options import option
from timeball.client.errors import TimeballError
from timeball.client.messages import FoundExecution, NewJob, NewStep
from timeball.cluster.dev.local_cluster import LOOPBACK, free_ports
from timeball.cluster.dev.timeouts import in_time

CHANGES = ("+b", "+c", "+d", "+e", "-a", "+f", "-b", "-c")
BATCHES_PER_S = 50
BATCHES_PER_WORKFLOW = 25
LIMIT_S = 120.0
LEASE_MS = 10_000
EXIT_REMOVED = 5
_IN_MEMORY = 10_000
"""The default retention of memory. A small trial lowers it to the jobs of one pause."""
# `history_faults` stands in for the rules left out. Most need the final jobs, which this trial does
# not list, or a recorded create for each job.
_RULES = ("early", "double_accepted", "stale_accepted", "tokens", "undelivered", "replicas")
_SHOWN = 5
PERIODIC_QUEUE = "periodic"
CONCURRENCY = 200
LATE_LIMIT_MS = 2_000
PERIODS_MS = {"quarter_second": 250, "second": 1_000}
STEPS = {"split": (), "left": ("split",), "right": ("split",), "merge": ("left", "right")}
"""The steps of each workflow, with their parents."""


@task(name="quarter_second", queue=PERIODIC_QUEUE, schedule=Every(interval_ms=250))
async def quarter_second() -> None:
    """Run at an interval."""


@task(name="second", queue=PERIODIC_QUEUE, schedule=Cron("* * * * * *"))
async def second() -> None:
    """Run by a cron expression."""


async def work(setup: WorkerSetup) -> None:
    """Run plain jobs and the periodic tasks until SIGTERM."""

    async def handle(run: ExecutionContext) -> object:
        client.record_start(run)
        return run.payload

    with setup.recorder() as recorder:
        async with (
            RecordingClient(setup.urls, recorder, **APPLICATION_DEFAULTS) as client,
            Worker(client, tasks=[quarter_second, second]),
        ):
            await Worker(
                client, "default", handle, concurrency=CONCURRENCY, lease_ms=setup.lease_ms
            ).run()


class Change(msgspec.Struct):
    """One change of the members, and the worst lateness from then until the next."""

    change: str
    leader_before: str
    at_ms: int
    seconds: float
    worst_late_ms: int = 0


class NodeHistory(msgspec.Struct):
    """How many finished executions one of the last nodes returned."""

    executions: int
    from_before_it_joined: int
    workflows: int


class Report(msgspec.Struct):
    """The figures of one run."""

    jobs: int = 0
    jobs_per_s: int = 0
    workflows: int = 0
    periodic_runs: int = 0
    failed_calls: int = 0
    median_late_ms: int = 0
    worst_late_ms: int = 0
    kept_in_memory: int = 0
    changes: list[Change] = []
    nodes: dict[str, NodeHistory] = {}
    violations: list[str] = []


class Trial:
    """One run, in a directory of its own."""

    def __init__(self, rate: int, pause_s: float, runner: Runner) -> None:
        self._rate = rate
        self._pause_s = pause_s
        self._runner = runner
        self._show = runner.show
        self._report = Report(kept_in_memory=min(_IN_MEMORY, int(rate * pause_s)))
        limits = {"keep_finished": self._report.kept_in_memory}
        self._cluster = BenchCluster.in_directory(
            runner.directory, names=["a"], secure=True, limits=limits
        )
        first = self._cluster.settings.node("a")
        # Clients get all URLs at the start, so the ports are chosen now. Node `a` does not listen
        # yet, so `free_ports` may return its two.
        ports = (port for port in free_ports(12) if port not in (first.raft.port, first.http.port))
        self._ports = {name: (next(ports), next(ports)) for name in "bcdef"}
        self._urls = self._cluster.urls
        self._urls += [f"https://{LOOPBACK}:{http}" for _, http in self._ports.values()]
        self._workflows: set[str] = set()
        self._failed_calls: list[str] = []

    async def run(self) -> Report:
        """Raises WaitTimedOut if a step takes longer than `LIMIT_S`."""
        # The clients here and in the worker's process find the CA and the API key in these
        # variables.
        os.environ.update(self._cluster.client_environment)
        runner = self._runner
        await runner.enter_async_context(self._cluster)
        client = await runner.recording_client(self._urls, **APPLICATION_DEFAULTS)
        process = await runner.workers(work, self._urls, LEASE_MS).add()
        periodic = await in_time("the periodic tasks", _periodic_jobs(client), LIMIT_S)
        await self._change_under_load(client)
        # A schedule always has a waiting run, so the queues would never be idle.
        for job_id in periodic:
            await client.cancel(job_id)
        nodes = await runner.nodes(self._cluster)
        await nodes.idle(LIMIT_S)
        await process.end()
        await self._check(nodes)
        # The processes stop first, so that their logs are complete.
        await runner.aclose()
        self._check_logs(process)
        return self._report

    async def _change_under_load(self, client: RecordingClient) -> None:
        began = time.monotonic()
        async with asyncio.TaskGroup() as calls:
            load = calls.create_task(self._submit(client, calls))
            for change in CHANGES:
                await asyncio.sleep(self._pause_s)
                await in_time(f"the change {change}", self._change(change), LIMIT_S)
                await self._show_overloads(client)
            await asyncio.sleep(self._pause_s)
            load.cancel()
        self._report.jobs_per_s = round(self._report.jobs / (time.monotonic() - began))

    async def _show_overloads(self, client: Client) -> None:
        # This only explains a slow run, so its failure does not count as a failed call.
        with suppress(TimeballError):
            for problem in (await client.cluster()).problems:
                if problem.kind == "overload":
                    missed = f"Node {problem.node} missed {self._rate:,} jobs a second"
                    self._show(f"{missed}: {problem.text}.")

    async def _submit(self, client: RecordingClient, calls: asyncio.TaskGroup) -> None:
        """This is an open loop: a slow response does not delay the next request."""
        began = time.monotonic()
        for batch in count(1):
            numbers = range(self._report.jobs, batch * self._rate // BATCHES_PER_S)
            self._report.jobs = numbers.stop
            if jobs := [NewJob(payload={"number": number}) for number in numbers]:
                calls.create_task(self._call(client.submit("", jobs)))
            if batch % BATCHES_PER_WORKFLOW == 0:
                calls.create_task(self._call(self._submit_workflow(client)))
            await asyncio.sleep(began + batch / BATCHES_PER_S - time.monotonic())

    async def _submit_workflow(self, client: Client) -> None:
        steps = {name: NewStep(payload=name, after=after) for name, after in STEPS.items()}
        self._workflows.add((await client.create_workflow(steps)).workflow_id)

    async def _call(self, call: Awaitable[object]) -> None:
        try:
            await call
        # `RecordingClient.submit` raises `JobRefused`, a RuntimeError, for a refused job.
        except (TimeballError, RuntimeError) as error:
            self._failed_calls.append(f"a call failed: {error!r}")

    async def _change(self, change: str) -> None:
        cluster = self._cluster
        name = change[1:]
        leader = await cluster.leader()
        at_ms = wall_clock_us() // 1000
        if change.startswith("+"):
            async with cluster.session() as session:  # so that the log lacks the early jobs
                await begin_snapshot(session, cluster.url(leader))
            await cluster.add_node(name, ports=self._ports[name])
        else:
            await cluster.remove_node(name)
            if (code := await cluster.wait(name)) != EXIT_REMOVED:
                self._report.violations.append(f"the removed node {name} exited with {code}")
        seconds = round(wall_clock_us() / 1e6 - at_ms / 1e3, 1)
        self._report.changes.append(Change(change, leader, at_ms, seconds))
        self._show(f"{change} took {seconds} s; the nodes are {', '.join(cluster.names)}")

    async def _check(self, nodes: Nodes) -> None:
        names = self._cluster.names
        report = self._report
        views = await nodes.agreed(LIMIT_S)
        final = FinalState(
            asked_us=wall_clock_us(), jobs=[], executions=[], nodes=views, expected_nodes=len(names)
        )
        run = Run(read_history(history_files(self._runner.directory)), final)
        for name in names:
            self._show(f"Reading the history of node {name}")
            history = await self._check_node(name, run)
        # The rules need the final executions, of which memory keeps only the latest.
        run.final.executions.extend(history)
        for finding in check(run, *_RULES).values():
            report.violations += map(str, finding.violations[:_SHOWN])
        report.workflows = len(self._workflows)
        report.periodic_runs = sum(one.task in PERIODS_MS for one in history)
        self._check_lateness(lateness_ms(run))

    async def _check_node(self, name: str, run: Run) -> list[FoundExecution]:
        async with Client([self._cluster.url(name)]) as client:
            state = (await client.statistics(consistency="strong")).history.state
            history = [one async for one in client.search_executions(page_size=PAGE_SIZE)]
            listed = client.workflows(state="succeeded", page_size=PAGE_SIZE)
            workflows = {one.workflow_id async for one in listed}
        faults = history_faults(run, self._workflows, history)
        if state != "complete":
            faults.append(f"its history is {state}")
        if workflows != self._workflows:
            faults.append(f"it lists {len(workflows)} of {len(self._workflows)} workflows")
        self._report.violations += [f"node {name}: {fault}" for fault in faults]
        joined_ms = next(one.at_ms for one in self._report.changes if one.change == f"+{name}")
        earlier = sum(instant_ms(one.finished_at or one.due_at) < joined_ms for one in history)
        self._report.nodes[name] = NodeHistory(len(history), earlier, len(workflows))
        return history

    def _check_lateness(self, lateness: list[tuple[int, int]]) -> None:
        report = self._report
        report.median_late_ms = lateness[len(lateness) // 2][0]
        report.worst_late_ms = lateness[-1][0]
        for late_ms, at_ms in lateness:
            if before := [one for one in report.changes if one.at_ms <= at_ms]:
                # The list ascends by lateness, so the last assignment is the worst.
                before[-1].worst_late_ms = late_ms
        if late := sum(late_ms > LATE_LIMIT_MS for late_ms, _ in lateness):
            report.violations.append(f"{late} jobs were over {LATE_LIMIT_MS} ms late")

    def _check_logs(self, process: WorkerProcess) -> None:
        """A worker logs a warning when one of its calls fails."""
        lines = process.log.read_text("utf-8", "replace").splitlines()
        self._failed_calls += [f"the worker logged: {line}" for line in lines]
        # `cluster.names` lacks the removed nodes, whose logs count too.
        for name in ("a", *self._ports):
            errors = self._runner.logged_errors(name)[:_SHOWN]
            self._report.violations += [f"node {name} logged: {error}" for error in errors]
        self._report.failed_calls = len(self._failed_calls)
        self._report.violations += self._failed_calls[:_SHOWN]


async def _periodic_jobs(client: Client) -> list[str]:
    """Wait until the worker has declared its periodic tasks, which are the first jobs."""
    while True:
        jobs = [job.job_id async for job in client.jobs()]
        if len(jobs) == len(PERIODS_MS):
            return jobs
        await asyncio.sleep(IDLE_POLL_S)


def lateness_ms(run: Run) -> list[tuple[int, int]]:
    """Return how late each execution first started, and when, in ascending order of lateness.

    A job counts from the moment its create was sent, so waiting for a leader is included.
    """
    started_us = {start.token: start.at_us for start in run.of(HandlerStarted)}
    found = []
    for deliveries in run.deliveries.values():
        first = deliveries[0]
        starts = (started_us[one.token] for one in deliveries if one.token in started_us)
        start_ms = min(starts, default=deliveries[-1].startable_us) // 1000
        creation = run.creations.get(first.job_id)
        due_ms = creation.sent_us // 1000 if creation else first.nominal_ms
        found.append((start_ms - due_ms, start_ms))
    return sorted(found)


def history_faults(
    run: Run, workflows: Collection[str], history: Sequence[FoundExecution]
) -> list[str]:
    """Describe how a node's finished executions differ from what was acknowledged."""
    succeeded = [one for one in history if one.state == "succeeded"]
    tokens = {one.execution_id: one.attempts[-1].token for one in succeeded}
    jobs = Counter(one.job_id for one in succeeded)
    steps = Counter((one.workflow_id, one.step) for one in succeeded)
    plain = [one for one in history if one.task not in PERIODS_MS]
    faults: Mapping[str, Sequence[object]] = {
        "jobs did not succeed exactly once": [job for job in run.creations if jobs[job] != 1],
        "workflow steps did not succeed exactly once": [
            step for step in product(workflows, STEPS) if steps[step] != 1
        ],
        "accepted completions are missing": [
            answer.execution_id
            for answer in chain.from_iterable(run.answers.values())
            if answer.kind == "complete"
            and answer.verdict == "accepted"
            and tokens.get(answer.execution_id) != answer.token
        ],
        "executions belong to no acknowledged create": [
            one.execution_id
            for one in plain
            if one.job_id not in run.creations and one.workflow_id not in workflows
        ],
        "results are wrong": [one.execution_id for one in plain if one.result != one.payload],
        "periodic runs are missing or repeated": _irregular_runs(succeeded),
    }
    return [f"{len(ones)} {what}, such as {ones[0]}" for what, ones in faults.items() if ones]


def _irregular_runs(succeeded: Sequence[FoundExecution]) -> list[str]:
    runs = grouped(succeeded, lambda one: one.task)
    return [f"all of {task}" for task in PERIODS_MS if not runs[task]] + [
        f"{task} after {earlier}"
        for task, period_ms in PERIODS_MS.items()
        for earlier, later in pairwise(sorted(instant_ms(one.nominal_at) for one in runs[task]))
        if later - earlier != period_ms
    ]


@click.command()
@option("--rate", "Jobs per second.", click.IntRange(1, 10_000), default=1_000)
@option(
    "--pause",
    "Seconds of load before each change, and after the last.",
    click.FloatRange(1, 600),
    default=10,
)
@keep_option("logs, data and recorded histories")
def members(rate: int, pause: float, keep: Path | None) -> None:
    """Go from one node to three, five and three other ones under load, with TLS and API keys.

    Prints one JSON object. Exits with 1 if a call fails, a job is lost, accepted twice or more than
    2 s late, or one of the last nodes lacks any history.
    """
    run_trial("members", lambda runner: Trial(rate, pause, runner).run(), keep)
