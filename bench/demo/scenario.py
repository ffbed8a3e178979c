"""The demo's scenario: continuous load, with one failure after another.

Each step waits until its effect is observed, in a worker's history or a node's response, before the
next begins. Only the load follows the clock.
"""

import asyncio

from timeball.bench.harness import worker_main, workload
from timeball.bench.harness.polling import POLL_S, Nodes, Watch
from timeball.bench.harness.recording_client import RecordingClient
from timeball.bench.harness.runner import Runner
from timeball.bench.harness.worker_process import WorkerProcess
from timeball.bench.verify.history import Delivered, HandlerStarted, ReportAnswered
from timeball.client.api.base import wall_ms
from timeball.client.messages import At, ExecutionView, NewJob, Retry
from timeball.cluster.dev.local_cluster import LocalCluster
from timeball.cluster.dev.timeouts import WaitTimedOut, waiting_for

WORKERS = 3
LEASE_MS = 2_000
LOAD_MS = 22_000
"""How long the base load lasts; the faults fit in."""
FAR_MS = 600_000
STEP_S = 15.0
"""How long to wait for each expected effect."""
STREAM_AFTER_RETURN_S = 1.0


class Scenario:
    """Runs the scenario once."""

    def __init__(
        self, runner: Runner, cluster: LocalCluster, nodes: Nodes, client: RecordingClient
    ) -> None:
        self.watch = Watch(runner.directory, STEP_S)
        self.workers = runner.workers(worker_main.work, cluster.urls, LEASE_MS)
        self._cluster = cluster
        self._nodes = nodes
        self._client = client
        self._recorder = runner.recorder
        self._show = runner.show
        self._cure = runner.directory / worker_main.CURE_FILE

    async def run(self) -> None:
        """Run the whole scenario. Raises `WaitTimedOut` if a step fails."""
        self._show("Waiting for a first leader")
        await self._nodes.leader()
        await self.watch.ready(*[await self.workers.add() for _ in range(WORKERS)])
        stop = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            begin_ms = wall_ms()
            self._show("Submitting immediate, delayed, interval and every-second jobs")
            await workload.submit_base_load(self._client, begin_ms, begin_ms + LOAD_MS)
            group.create_task(workload.submit_stream(self._client, stop))
            await self._submit_specials()
            # This starts first and is approved last, so that it waits through every fault.
            durable, _ = await self._started(workload.DURABLE)
            await self._fail_twice()
            await self._replay_poison()
            await self._kill_worker()
            await self._stop_worker()
            await self._kill_leader()
            await self._approve(durable)
            await asyncio.sleep(STREAM_AFTER_RETURN_S)
            stop.set()
        self._show("Waiting for the last executions")
        # The schedules run until the end of the load, and the queue cannot be idle before.
        await asyncio.sleep(max(0, begin_ms + LOAD_MS - wall_ms()) / 1000)
        await self._nodes.idle(STEP_S)

    # --- steps -------------------------------------------------------------------------------

    async def _submit_specials(self) -> None:
        self._show("Creating one job twice, and cancelling another")
        retry = Retry(max_attempts=workload.POISON_ATTEMPTS, initial_ms=200, max_ms=400)
        await self._one(workload.POISON, workload.job(workload.POISON, retry=retry))
        keyed = NewJob(payload={"label": workload.KEYED}, idempotency_key=workload.KEY)
        for _ in range(2):
            await self._one(workload.KEYED, keyed)
        later = workload.job(workload.UNWANTED, At(wall_ms() + FAR_MS))
        await self._client.cancel(await self._one(workload.UNWANTED, later))

    async def _fail_twice(self) -> None:
        self._show("Waiting for the job that fails twice")
        execution, _ = await self._started(workload.FLAKY)
        await self._succeeded(execution)

    async def _kill_worker(self) -> None:
        execution, victim = await self._started(workload.CRASH)
        self._show(f"SIGKILL to {victim.name} during a job")
        await self.watch.ready(await self.workers.replace(victim))
        await self._succeeded(execution)

    async def _stop_worker(self) -> None:
        execution, victim = await self._started(workload.ZOMBIE)
        self._show(f"SIGSTOP to {victim.name}, past its lease")
        victim.send("stop")
        # The victim goes on only once another worker has the lease, so that its token is stale.
        again = await self.watch.event(
            "another worker with the execution",
            HandlerStarted,
            lambda e: e.execution_id == execution and e.source != victim.name,
        )
        self._show(f"{again.source} works on it; SIGCONT to {victim.name}, which completes it late")
        victim.send("continue")
        await self.watch.event(
            "the response to the late report",
            ReportAnswered,
            lambda e: e.execution_id == execution and e.source == victim.name,
        )
        await self._succeeded(execution)

    async def _replay_poison(self) -> None:
        self._show("Waiting for the poison job to die")
        dead = await self._first_dead()
        self._show("Fixing the handler and replaying the dead letter")
        # The handlers run in other processes, and look for this file.
        self._cure.touch()
        (answer,) = await self._client.replay([dead.execution_id])
        if answer.status != "replayed":
            raise WaitTimedOut(f"the replay of {dead.execution_id}: {answer.status}")
        await self._succeeded(dead.execution_id)

    async def _kill_leader(self) -> None:
        leader = await self._nodes.leader()
        self._show("Starting a workflow")
        workflow_id = await workload.submit_workflow(self._client)
        await self._start_of(workload.STEP)
        # The failover is measured as a gap in deliveries, so work must be due all the time.
        await workload.submit_wave(self._client, wall_ms())
        await self._start_of(workload.WAVE)
        self._show(f"SIGKILL to the leader, {leader.node}, under load")
        # The checks find the failover by this event, and `led` tells it from a worker's kill.
        self._recorder.record_signal(leader.node, "kill", led=True)
        await self._cluster.kill(leader.node)
        following = await self._nodes.leader(above_term=leader.term)
        # Only the next leader can have answered a claim that was first sent from now on.
        killed_us = self._recorder.clock_us()
        await self.watch.event(
            "a delivery by the next leader",
            Delivered,
            lambda e: e.claim_sent_us > killed_us,
        )
        self._show(f"{following.node} leads; restarting {leader.node}")
        self._recorder.record_signal(leader.node, "start")
        await self._cluster.restart(leader.node)
        await self._cluster.caught_up([leader.node], STEP_S)
        await self._client.wait_for_workflow(workflow_id, wait_ms=int(STEP_S * 1_000))

    async def _approve(self, execution_id: str) -> None:
        self._show("Sending the message that a durable task has waited for through all faults")
        await self._client.send_message(execution_id, "approval", workload.APPROVER)
        await self._succeeded(execution_id)

    # --- helpers -----------------------------------------------------------------------------

    async def _one(self, label: str, job: NewJob | None = None) -> str:
        (created,) = await self._client.submit(label, [job or workload.job(label)], single=True)
        return created.job_id

    async def _started(self, label: str) -> tuple[str, WorkerProcess]:
        """Submit a job with this label. Return its execution and the worker that runs it."""
        await self._one(label)
        started = await self._start_of(label)
        return started.execution_id, self.workers.by_name[started.source]

    async def _start_of(self, label: str) -> HandlerStarted:
        what = f"the start of a {label} job"
        return await self.watch.event(what, HandlerStarted, lambda e: e.label == label)

    async def _succeeded(self, execution_id: str) -> None:
        await self.watch.event(
            f"an accepted completion of {execution_id}",
            ReportAnswered,
            lambda e: (
                e.execution_id == execution_id
                and e.kind == "complete"
                # "duplicate" answers a repeat of an accepted report whose response was lost.
                and e.verdict in ("accepted", "duplicate")
            ),
        )

    async def _first_dead(self) -> ExecutionView:
        async with waiting_for("a dead letter", STEP_S):
            while True:
                async for execution in self._client.dead():
                    return execution
                await asyncio.sleep(POLL_S)
