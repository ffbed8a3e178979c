"""One simulated run, from a plan to its result. A plan always gives the same trace."""

import asyncio
import contextlib
import gc
import hashlib
import logging
import random
from collections.abc import Iterator
from functools import partial
from itertools import permutations
from typing import Any
from unittest import mock

import msgspec

from support.packing import FORCED
from support.sim.archive import scaled_writes
from support.sim.checks.cluster_pause import Maintainer
from support.sim.checks.history import History
from support.sim.checks.holders import Holders
from support.sim.checks.named_limits import NamedLimitsChecker
from support.sim.checks.previous_success import PreviousSuccesses
from support.sim.checks.queues import Operator, set_quotas
from support.sim.checks.run import CheckerClock, ConsensusChecker, judge
from support.sim.checks.tenant_pauses import TenantPauser
from support.sim.checks.timetable_events import QUEUE
from support.sim.checks.timetables import judge_timetables
from support.sim.checks.witness import Witness, logged_bugs
from support.sim.checks.workflows import QUEUES as STEP_QUEUES
from support.sim.checks.workflows import WorkflowChecker
from support.sim.clients.administrator import Administrator, BulkAdministrator
from support.sim.clients.audit import AuditWorkload
from support.sim.clients.backlog import BacklogClient
from support.sim.clients.base import SEPARATE, Client, Environment, Submitter, Worker
from support.sim.clients.debounce import Debouncer
from support.sim.clients.deploys import DeployWorkload
from support.sim.clients.durable_workload import DurableWorkload
from support.sim.clients.enqueuers import Enqueuers
from support.sim.clients.eraser import EraseWorkload
from support.sim.clients.members import MembersOperator
from support.sim.clients.named_limits import LimitsOperator
from support.sim.clients.notifications import Subscriber
from support.sim.clients.outbox import Relays, simulated_relays
from support.sim.clients.reader import Reader
from support.sim.clients.real_client import urls_of
from support.sim.clients.stored_values import StoreWorkload
from support.sim.clients.tasks import TaskWorkload
from support.sim.clients.timekeeper import Closing, EarlyPauser, Timekeeper
from support.sim.clients.workflows import (
    Composer,
    Scheduler,
    StepWorker,
    WorkflowClient,
    check_at_rest,
)
from support.sim.disk import MIN_FREE_BYTES
from support.sim.faults import CHANGES, CLOCK_JUMP, LEAP, LEAP_MS, MAX_SKEW_MS, UPGRADE, node_names
from support.sim.host import simulated_host
from support.sim.http import Web
from support.sim.injector import Injector
from support.sim.limit_uses import LimitUses
from support.sim.liveness import BOUND_S, LENGTH_S, LivenessCheck
from support.sim.loop import SimLoop, Spinning
from support.sim.machines import Machines, MembersWitness
from support.sim.mixed.workload import MixedWorkload
from support.sim.net import Network
from support.sim.node import EPOCH_MS, Place, SimNode, settings_for
from support.sim.plans import Plan
from timeball.bench.verify.history import Event, FinalState
from timeball.client import messages
from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.errors import Halted, SnapshotInProgress
from timeball.cluster.state.schema import workflows as workflow_limits
from timeball.cluster.state.schema.feature_levels import SERVED_LEVEL

SETTLE_S = 90.0
"""How long the cluster has to finish all due work after the last fault."""
BORROWED_TIME_LAG_MS = 2_100
"""How far behind a node may be that takes its time from a peer: the longest round trip."""


class Outcome(msgspec.Struct):
    """The result of a run."""

    plan: Plan
    violations: list[str]
    trace: str
    trace_hash: str
    simulated_s: float
    deliveries: int
    applied_entries: int
    leaderships: int
    callbacks: int
    demands: int
    """Number of checks of job requirements and expiry."""
    expired: int
    """Executions that were skipped because they expired."""
    limited: int
    """Leases that nodes granted in queues with settings, all nodes together."""
    repeated: int
    """Writes that the administrator repeated because their outcome was unknown."""
    workflows: dict[str, int]
    """How much the checks of workflows saw, by kind."""
    durable: dict[str, int]
    """How much the checks of durable executions saw, by kind."""
    tasks: dict[str, int]
    """How much the checks of real workers saw, by kind."""
    mixed: dict[str, int]
    """The steps, actions and ends of the mixed jobs, by kind."""
    operations: dict[str, int]
    """The operations in the log, by class."""
    history: dict[str, int]
    """How much the checks of searches, reads, notifications and limits saw, by kind."""
    named_limits: dict[str, int]
    """How much the checks of named limits saw, by kind."""
    members: dict[str, int]
    """The changes of the members and of the leader, by kind."""


class Simulation:
    """All nodes, clients, faults and checkers of one run."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.loop = SimLoop()
        self.healed = False
        self.done = False
        self._rng = random.Random(f"{plan.seed}/run")
        self._trace: list[str] = []
        self.events: list[Event] = []
        """What clients and workers recorded."""
        self.final: FinalState | None = None
        """The cluster's final state."""
        self._consensus_checker = ConsensusChecker()
        self._workflows = WorkflowChecker(self._consensus_checker.violated)
        self._clock = CheckerClock()
        self.network = Network(self.loop, self._new_rng(), self._consensus_checker.violated)
        self._skewed = any(plan.skews_ms) or any(f.kind == "clock" for f in plan.faults)
        self._max_skew_ms = MAX_SKEW_MS if self._skewed else 0
        ahead_ms = self._max_skew_ms + LEAP_MS * plan.has(LEAP)
        self.web = Web(self.network, Holders(self._true_us, ahead_ms))
        self.web.proxy_resets = plan.proxy_resets
        self.web.proxy_hides_closes = plan.proxy_hides_closes
        self.violated = self._consensus_checker.violated
        self.places = self._make_places()
        self.machines = Machines(self)
        for link in permutations(self.places, 2):
            self.network.between(*link).bytes_per_s = plan.bytes_per_s
        jumps = any(fault.kind == CLOCK_JUMP for fault in plan.faults)
        self.history = History(
            plan.limits,
            archives=plan.archive,
            is_owed=self._is_owed,
            latest_ms=lambda: self._true_ms() + ahead_ms,
        )
        self.named_limits = NamedLimitsChecker(self.violated)
        self._around = Environment(
            loop=self.loop,
            web=self.web,
            nodes=self.machines.urls,
            judge_us=self._clock.read_us if self._skewed else self._true_us,
            true_ms=self._true_ms,
            earliest_lead_ms=-self._max_skew_ms - (BORROWED_TIME_LAG_MS if jumps else 0),
            record=self._record,
            log=self.log,
            broken=self._broken,
            violated=self._consensus_checker.violated,
            ends_ms=EPOCH_MS + plan.length_ms,
            history=self.history,
            close_timetables=self._close_timetables,
            skewed=self._skewed,
            tasks=plan.tasks,
            limits=plan.limits,
            limit_uses=LimitUses(plan.seed),
            named_limits=self.named_limits,
        )
        self.durable = DurableWorkload(self._around, plan)
        self.tasks = TaskWorkload(self._around, plan, self.places.values())
        self.mixed = MixedWorkload(self._around, plan.seed, self.places.values())
        self.stored = StoreWorkload(self._around, plan.seed, self.places.values())
        self.mixed.stored = self.stored.store.hashes
        self.deploys = DeployWorkload(self._around, plan.seed, self.places.values())
        self.audit = AuditWorkload(self._around, plan.seed, self.places.values())
        self.eraser = EraseWorkload(self._around, plan.seed, self.places.values())
        self._workers: dict[str, Worker] = {}
        self._worker_number = 0
        self._submitters: list[Any] = []
        self.limited = 0
        """Leases that were checked against the limits of their queue."""
        self.owed_cleanups: dict[tuple[int, int], bool] = {}
        self.previous_successes = PreviousSuccesses(self.history.counts)
        self._injector = Injector(self, self._new_rng())
        self.inject = self._injector.begin
        self.members_operator = MembersOperator(self, self._around)
        self._auditor: Client
        self._has_open_timetables = bool(plan.timekeepers or plan.early_pauses)

    def _new_rng(self) -> random.Random:
        """Return a separate random generator for each part, so that none affects another."""
        return random.Random(self._rng.random())

    def _make_places(self) -> dict[str, Place]:
        plan = self.plan
        names, first = node_names(len(plan.skews_ms)), node_names(plan.nodes)
        settings_of = partial(settings_for, limits=plan.limits, needs_keys=plan.named_limits)
        settings = settings_of(first)
        entry_bytes = 2**20 if plan.real_worker else 65_536  # a batch of large checkpoints
        scale = 100 if plan.huge_values else 1
        raft = RaftSettings(
            cluster=settings.name,
            tick_s=0.04,
            max_entry_bytes=entry_bytes,
            log_memory_bytes=entry_bytes,
            snapshot_entries=plan.snapshot_entries,
            trailing_entries=max(1, plan.snapshot_entries // 10),
            segment_bytes=20_000,
            journal_step_bytes=4_096,
            min_free_bytes=MIN_FREE_BYTES,
            snapshot_chunk_bytes=3_000 * scale,
            min_inflight_bytes=2_048 * scale,
        )
        places = {}
        for name, skew_ms in zip(names, plan.skews_ms, strict=True):
            place = Place(
                self.loop,
                self.network,
                self.web,
                name,
                settings if name in first else settings_of([*first, name]),
                raft,
                self._new_rng(),
                lambda place: [Witness(self, place), MembersWitness(self.machines, place)],
                self.log,
                self.violated,
            )
            place.archive_buffer_bytes = plan.limits.archive_buffer_bytes if plan.archive else None
            place.election_timeouts_ms = plan.election_timeouts_ms
            if plan.crowded:
                few = {"crowded_leases_per_s": 1, "admitted_per_iteration": 1}
                place.dispatch = msgspec.structs.replace(place.dispatch, **few)
            if plan.packs:
                # Most backlogs are small and their delays short, so even due jobs are packed.
                packing = msgspec.structs.replace(FORCED, window=16, far_ms=-(10**9), ahead_ms=200)
                place.dispatch = msgspec.structs.replace(place.dispatch, packing=packing)
                place.unloads = (plan.seed + len(places)) % 4 > 0
            place.skew_ms, place.in_service = skew_ms, name in first
            if plan.has(UPGRADE) and name in first:
                place.level = SERVED_LEVEL
            places[name] = place
        return places

    # --- the run -------------------------------------------------------------------------------

    def run(self) -> Outcome:
        plan = self.plan
        for place in self.places.values():
            place.start()
        self._injector.schedule(plan.faults)
        for _ in range(plan.workers):
            self._start_worker()
        for number in range(plan.submitters):
            pause_s = self._rng.choice([0.6, 1.5, 4.0])
            self._submitters.append(
                Submitter(self._around, f"c{number + 1}", self._new_rng(), pause_s)
            )
        self._auditor = Client(self._around, "auditor", self._new_rng())
        if plan.timekeepers or plan.early_pauses:
            self._start_worker((QUEUE,))
        for number in range(plan.timekeepers):
            keeper = Timekeeper(self._around, f"t{number + 1}", self._new_rng(), number + 1)
            self._submitters.append(keeper)
        if plan.early_pauses:
            place = plan.timekeepers + 1
            self._submitters.append(EarlyPauser(self._around, f"t{place}", self._new_rng(), place))
        if plan.queue_limits:
            self._submitters.append(Operator(*self._parts("operator")))
        if plan.cluster_pause:
            self._submitters.append(Maintainer(*self._parts("maintainer")))
            self._submitters.append(TenantPauser(*self._parts("tenants")))
        if plan.named_limits:
            self._submitters.append(LimitsOperator(*self._parts("limits")))
        if plan.administrator:
            self._submitters.append(Administrator(*self._parts("administrator")))
        # A backlog would take all the room of tight limits. After a leap it would be due at once.
        if plan.packs and plan.nodes > 1 and not (plan.limits.refuses or plan.has(LEAP)):
            extra_ms = int(LENGTH_S * 1000) * plan.liveness + 2_000
            self._submitters.append(BacklogClient(*self._parts("backlog"), extra_ms))
        if plan.debouncer:
            self._submitters.append(Debouncer(*self._parts("debouncer")))
        urls = urls_of(self.places.values())
        relays = None
        if plan.outbox:
            relays = Relays(*self._parts("relays"), urls)
            self._submitters.append(relays)
        if plan.bulk:
            self._submitters.append(BulkAdministrator(*self._parts("bulk"), relays))
        if plan.shared_enqueues:
            self._submitters.append(Enqueuers(*self._parts("enqueuers"), urls))
        if plan.composers or plan.scheduled_workflow:
            self._start_workflows()
        self._submitters += self.durable.start()
        if plan.real_worker:
            self._submitters += self.tasks.start()
        if plan.mixed:
            self._submitters += self.mixed.start()
        if plan.store:
            self._submitters += self.stored.start()
        if plan.deploys:
            self._submitters += self.deploys.start()
        if plan.audit:
            self._submitters += self.audit.start()
        if plan.erases:
            self._submitters += self.eraser.start()
        if plan.notifications:
            self._submitters.append(Subscriber(*self._parts("subscriber")))
        if plan.searches:
            self._submitters.append(reader := Reader(*self._parts("reader")))
            reader.process.start(reader.read_until_the_end())
        quotas = Client(*self._parts("quotas"))
        quotas.process.start(set_quotas(quotas))
        self._auditor.process.start(self._audit())
        try:
            ends_s = self.plan.length_ms / 1000 + SETTLE_S + 60
            if plan.liveness:
                ends_s += LENGTH_S + 2 * BOUND_S
            with logged_bugs(self.violated):
                self.loop.run(lambda: self._is_over() or self.loop.time() > ends_s)
        except Spinning as error:
            self._consensus_checker.violated(f"spinning: {error}")
        self.history.counts["runs cut short"] += self.history.repeats_a_forgotten_id
        if not self._is_over() and not self.loop.failures:
            self._consensus_checker.violated("stuck: the cluster gives no final answers")
        self.history.counts["crowded claims"] = self.web.holders.crowded_claims
        self.history.counts["repeated starts"], repeats = self.web.holders.judge()
        self._consensus_checker.violations += repeats
        for failure in self.loop.failures:
            self._consensus_checker.violated(f"failure: {failure}")
        self.log("messages", self.network.messages, f"{self.network.checksum:08x}")
        for violation in self._consensus_checker.violations:
            self.log("VIOLATION", violation)
        outcome = self._outcome()
        with logged_bugs(lambda _: None):  # the tasks of dead processes run as they are cancelled
            self.loop.end()
        return outcome

    def _is_over(self) -> bool:
        """No client can predict the cluster once a request has legally taken effect twice."""
        return self.done or self.mixed.is_stuck or self.history.repeats_a_forgotten_id

    def _parts(self, name: str) -> tuple[Environment, str, random.Random]:
        return self._around, name, random.Random(f"{self.plan.seed}/{name}")

    def _start_workflows(self) -> None:
        plan = self.plan

        def parts(name: str) -> tuple[Environment, str, random.Random, WorkflowChecker]:
            return *self._parts(name), self._workflows

        for queue in STEP_QUEUES:
            StepWorker(*parts(f"{queue}-worker"), queue)
        for number in range(plan.composers):
            self._submitters.append(Composer(*parts(f"composer{number}")))
        if plan.scheduled_workflow:
            self._submitters.append(Scheduler(*parts("scheduler")))

    def _outcome(self) -> Outcome:
        trace = "\n".join([*self._trace, ""])
        return Outcome(
            plan=self.plan,
            violations=list(self._consensus_checker.violations),
            trace=trace,
            trace_hash=hashlib.sha256(trace.encode()).hexdigest(),
            simulated_s=self.loop.time(),
            deliveries=sum(1 for event in self.events if type(event).__name__ == "Delivered"),
            applied_entries=self._consensus_checker.applied_entries,
            leaderships=self._consensus_checker.leaderships,
            callbacks=self.loop.callbacks,
            demands=self._around.demands.examined,
            expired=self._around.demands.skipped,
            limited=self.limited,
            repeated=sum(one.repeated for one in self._submitters if type(one) is Administrator),
            workflows=dict(self._workflows.counts),
            durable=dict(self.durable.checker.counts),
            tasks=dict(self.tasks.checker.counts),
            mixed=dict(+self.mixed.checker.counts),
            operations=dict(self._consensus_checker.operations),
            history=dict(+self.history.counts),
            named_limits=dict(+self.named_limits.counts),
            members=dict(+self.machines.checker.counts),
        )

    async def _audit(self) -> None:
        """Run the faults, heal them, let the cluster settle, and check the result."""
        await asyncio.sleep(self.plan.length_ms / 1000)
        self.log("heal")
        self.healed = self._around.honest = True
        self._injector.heal()
        if not self._workers and self.plan.submitters:
            self._start_worker()
        if any(map(self.plan.has, CHANGES)):
            await self.members_operator.settle()
        if self.plan.liveness:
            await LivenessCheck(self, self._around, self._injector).check()
        await self._all_ended()
        await self._close_timetables()
        at_rest = await self._rest()
        for submitter in self._submitters:
            if at_rest and isinstance(submitter, Subscriber):
                await submitter.close()
                at_rest = await self._rest()
        self.final = final = await self._read_final_state() if at_rest else None
        if final is None:
            self._consensus_checker.violated(f"stuck: {self.standing()}")
        else:
            self._consensus_checker.violations += judge(
                self.events, final, sheds_attempts=self.plan.limits.refuses
            )
            self._consensus_checker.violations += self._around.demands.judge(final)
            self._consensus_checker.violations += judge_timetables(
                self.events, final, skewed=self._skewed, forgets=self.plan.limits.forgets
            )
            for submitter in self._submitters:
                if isinstance(submitter, Debouncer | Enqueuers | Relays):
                    self._consensus_checker.violations += submitter.judge()
            if self.plan.composers or self.plan.scheduled_workflow:
                auditor = WorkflowClient(self._around, "auditor", self._new_rng(), self._workflows)
                auditor.process = self._auditor.process
                await check_at_rest(auditor, self.mixed.checker.runs)
            members = [self.places[name] for name in self.machines.urls]
            self._consensus_checker.violations += self.eraser.judge(members)
            await self._audit_history()
        await self.durable.judge(self._auditor.process, at_rest=final is not None)
        self.done = True

    async def _audit_history(self) -> None:
        reader = Reader(*self._parts("auditor"))
        reader.process = self._auditor.process
        names = self.machines.urls
        for name in names if self.plan.archive else names[-1:]:  # memory is the same on all
            await reader.audit(name)

    def _is_owed(self, index: int) -> bool:
        """Whether the faults so far cannot explain that no archive has an entry.

        An archive that starts empty may regain a lost entry from the log. The others need time
        to copy it, so it is owed only once the cluster is at rest.
        """
        archives = {name: place.archive for name, place in self.places.items()}
        if not (self.machines.gave_up_history or any(a.has_suffered for a in archives.values())):
            return True
        staying = [name for name in self.machines.urls if name not in self.machines.leaving]
        if self.final is None:
            first = node_names(self.plan.nodes)
            staying = [name for name in staying if name in first and not archives[name].was_wiped]
        return any(index in archives[name].owed for name in staying)

    async def _all_ended(self) -> None:
        """Wait until all clients have finished. Each has its own deadline."""
        for submitter in self._submitters:
            await submitter.ended.wait()

    async def _close_timetables(self) -> bool:
        if not self._has_open_timetables:
            return False
        self._has_open_timetables = False
        self._consensus_checker.violations += await Closing(self._auditor).close()
        return True

    async def _rest(self) -> bool:
        """Wait until nothing is scheduled or leased, all nodes agree, and no gap is left."""
        ends = self.loop.time() + SETTLE_S
        while self.loop.time() < ends:
            await asyncio.sleep(0.5)
            leader = self.leader_name()
            view = None if leader is None else await self._view(leader)
            if view is None or any(queue.scheduled or queue.leased for queue in view.queues):
                continue
            nodes = [self.places[name].joined for name in self.machines.urls]
            if (
                None not in nodes
                and len({node.group.consensus.applied_index for node in nodes}) == 1
                and all(_archive_state(node) in ("complete", "off") for node in nodes)
            ):
                return True
        return False

    def standing(self) -> str:
        """Describe each node, for the report of a stall."""
        lines = []
        for place in self.places.values():
            node = place.joined
            if node is None:
                lines.append(f"{place.name} down")
                continue
            c, q = node.group.consensus, node.group.state.queues
            depth = {name: (counts.scheduled, counts.leased) for name, counts in q.items()}
            lines.append(
                f"{place.name} {c.role} term {c.term} leader {c.leader} serving {place.leads}"
                f" last {c.last_index} commit {c.commit_index} applied {c.applied_index} {depth}"
                f" archive {_archive_state(node)}"
            )
        return "; ".join(lines)

    async def _view(self, name: str, *, digest: bool = False) -> messages.ClusterView | None:
        auditor = self._auditor
        auditor._node = name
        path = "/v1/cluster" + ("?digest=true" if digest else "")
        view = await auditor.ask("GET", path, kind=messages.ClusterView, retry_for_s=0.0)
        return view if isinstance(view, messages.ClusterView) else None

    async def _read_final_state(self) -> FinalState | None:
        asked_us = self._true_ms() * 1000
        for _ in range(3):  # a worker's late report may be committed between two of these reads
            views = [await self._view(name, digest=True) for name in self.machines.urls]
            nodes = [view for view in views if view is not None]
            if len({view.applied_index for view in nodes}) <= 1:
                break
            await asyncio.sleep(0.5)
        jobs = await self._all("/v1/jobs", messages.JobList)
        executions = await self._all("/v1/executions", messages.ExecutionList)
        if jobs is None or executions is None:
            return None
        jobs += self.history.forgotten_jobs(jobs)
        executions += self.history.forgotten_executions(executions)
        return FinalState(
            asked_us=asked_us,
            jobs=[job for job in jobs if job.queue not in SEPARATE],
            executions=[one for one in executions if one.queue not in SEPARATE],
            nodes=nodes,
            expected_nodes=len(self.machines.urls),
        )

    async def _all(self, path: str, kind: Any) -> list[Any] | None:
        """Read every page of a list from one node."""
        found: list[Any] = []
        cursor = ""
        while True:
            page = await self._auditor.ask("GET", f"{path}?limit=1000{cursor}", kind=kind)
            if not isinstance(page, kind):
                return None
            found += page.jobs if kind is messages.JobList else page.executions
            if page.cursor is None:
                return found
            cursor = f"&cursor={page.cursor}"

    # --- what faults act upon ------------------------------------------------------------------

    def leader_name(self) -> str | None:
        """The node that leads in the highest term, if one does."""
        leaders = [place for place in self.places.values() if place.leads]
        if not leaders:
            return None
        return max(leaders, key=lambda place: place.node.group.consensus.term).name

    def kill(self, place: Place, *, power: bool = False) -> None:
        self._clock.ends(place.name)
        place.kill(power=power)

    def terminate(self, place: Place) -> None:
        """Like SIGTERM: the node shuts down gracefully."""
        process, node = place.process, place.joined
        if node is None:
            return

        async def leave() -> None:
            await node._leave()
            self.log("left", place.name)
            self.loop.call_at_for(None, self.loop.time(), place._end, process)

        process.start(leave())

    def ask_snapshot(self, place: Place) -> None:
        def ask() -> None:
            if place.joined is not None:
                with contextlib.suppress(SnapshotInProgress, Halted):
                    place.joined.group.consensus.take_snapshot()

        if place.up:
            place.process.call_at(self.loop.time(), ask)

    def set_skew(self, place: Place, skew_ms: int) -> None:
        self._clock.read_us()
        place.skew_ms = max(-MAX_SKEW_MS, min(MAX_SKEW_MS, skew_ms))

    def set_jump(self, place: Place, jump_ms: int) -> None:
        self._clock.read_us()
        place.jump_ms = jump_ms

    def client_names(self) -> list[str]:
        return [*self._workers, *(submitter.name for submitter in self._submitters)]

    def _start_worker(self, queues: tuple[str, ...] = ("even", "odd")) -> None:
        self._worker_number += 1
        name = f"w{self._worker_number}"
        mischief = self._rng.choice([0.0, 0.2, 0.6])
        self._workers[name] = Worker(self._around, name, self._new_rng(), mischief, queues)

    def crash_worker(self) -> None:
        """One worker is killed, and another takes its place."""
        if not self._workers:
            return
        name = next(iter(self._workers))
        worker = self._workers.pop(name)
        worker.process.kill()
        self.web.client_died(worker.process)
        self._start_worker(worker.queues)

    # --- evidence ------------------------------------------------------------------------------

    def _true_ms(self) -> int:
        return EPOCH_MS + int(self.loop.time() * 1000)

    def _true_us(self) -> int:
        return EPOCH_MS * 1000 + int(self.loop.time() * 1_000_000)

    def log(self, what: str, *details: object) -> None:
        """One line of the trace."""
        lines = " ".join(str(detail) for detail in details)
        self._trace.append(f"{self.loop.time():.6f} {what} {lines}")

    def _record(self, event: Event) -> None:
        self.events.append(event)
        self.log("saw", msgspec.json.encode(event).decode())

    def _broken(self, what: str) -> None:
        self._consensus_checker.violated(f"answer: {what}")


def _archive_state(node: SimNode) -> str:
    archive = node.group.archive
    if archive is not None and archive._filler.awaits_answers:
        return "asking for lost ranges"
    return node.group.services.archive.status().state


@contextlib.contextmanager
def quiet() -> Iterator[None]:
    """Disable most logging and automatic garbage collection, which would disturb a run."""
    collecting = gc.isenabled()
    gc.disable()
    logging.disable(logging.WARNING)
    try:
        yield
    finally:
        logging.disable()  # the responses that killed nodes were streaming fail when collected
        gc.collect()
        logging.disable(logging.NOTSET)
        if collecting:
            gc.enable()


def simulate(plan: Plan) -> Outcome:
    """Run a plan."""
    work = {"WORK_PER_ENTRY": 15, "WORK_PER_TOUCHED": 0} if plan.limits.small_entries else {}
    with quiet(), mock.patch.dict(vars(workflow_limits), work):
        return _run(Simulation(plan))


def _run(run: Simulation) -> Outcome:
    workers = run.tasks.patches() if run.plan.real_worker else contextlib.nullcontext()
    host = simulated_host(run.loop, run.plan.seed)
    relays = simulated_relays(run.loop)
    store = run.stored.store.patches()
    writes = scaled_writes(run.plan.limits.archive_buffer_bytes)
    mixed = run.mixed.patches() if run.plan.mixed else contextlib.nullcontext()
    with host, relays, workers, store, writes, mixed:
        return run.run()
