"""Real workers of three versions of one app, which are replaced by other versions at random.

Version 1 lacks an argument that version 3 requires. Clients of all versions submit pinned runs with
children, half of which restart, and an operator drains, resumes and moves versions. Once the faults
have ended, each version has a worker and one is active. Every job must then end without having
failed for its arguments. The client also calls the task by its name, which must follow one
version's declaration as a whole.

What must hold:

- A pinned run and its children stay on their version, unless they are moved.
- All versions make the same calls, so the replay of a moved run is never parked.
- No job keeps returning to code that has declined it. A decline frees a run that has restarted.
- A draining version declares nothing, and begins only runs that other code has declined.
- No older worker undoes the declared version, and a resume restores it.
"""

import asyncio
import contextlib
import random
from collections import Counter, defaultdict
from collections.abc import Iterable
from datetime import timedelta

import msgspec

from support.sim.clients.base import DEPLOYED, Environment
from support.sim.clients.real_client import real_client, urls_of
from support.sim.clients.task_programs import SUSPENDING_MS
from support.sim.clients.task_schedules import ScheduleUsers
from support.sim.clients.tasks import WorkerHost
from support.sim.loop import Process
from support.sim.node import Place
from timeball.client import App, Retry, current_execution
from timeball.client.errors import (
    Conflict,
    InvalidRequest,
    NotCaughtUp,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    StorageFull,
    Unavailable,
)
from timeball.cluster.services.node import HOLD_S
from timeball.cluster.state.machine import ApplyResult, StateMachine
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.records import Execution, ExecutionState, Job
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.declarations import TaskDeclaration
from timeball.cluster.state.schema.feature_levels import SERVED_LEVEL

VERSIONS = ("1", "2", "3")
MEAN_PAUSE_S = 1.0
"""Between two submits."""
OPERATES = 0.3
"""The share of the submits after which the operator acts."""
MOVES = 0.3
"""The share of the operator's actions that move runs."""
MOVED_TO = "deployed@2"
END_S = 60.0
"""Once faults have ended, the jobs must end within this time."""
_TEMPORARY = (NotCaughtUp, OutcomeUnknown, Overloaded, StorageFull, Unavailable)


def make_app(version: str, workload: DeployWorkload) -> App:
    retry = Retry(max_attempts=100, backoff="fixed", initial_ms=300)
    app = App("deployed", queue=DEPLOYED, version=version, retry=retry)

    async def own_version() -> str:
        return version

    async def work(number: int, sleep_ms: int) -> None:
        run = current_execution()
        began_on = await run.checkpoint("begin", own_version)
        workload.ran(number, began_on, version)
        if number % 2 and not run.restart_value(bool, False):
            run.restart(True)
        await run.sleep("sleep", timedelta(milliseconds=sleep_ms))
        await run.call("child", child.step(number, began_on))

    async def without_note(number: int, sleep_ms: int) -> None:
        await work(number, sleep_ms)

    async def with_any_note(number: int, sleep_ms: int, note: str = "") -> None:
        await work(number, sleep_ms)

    async def with_note(number: int, sleep_ms: int, note: str) -> None:
        await work(number, sleep_ms)

    function = {"1": without_note, "2": with_any_note, "3": with_note}[version]
    sensitive = [] if version == "1" else ["note"]
    app.task(name="order", pinned=True, tags=[version], sensitive=sensitive)(function)

    @app.task(name="child")
    async def child(number: int, began_on: str) -> None:
        workload.ran(number, began_on, version)

    return app


class DeployWorkload:
    """The versions of one simulation, their workers, a client and an operator."""

    name = "deploys"

    def __init__(self, around: Environment, seed: int, places: Iterable[Place]) -> None:
        self.around, self.world, self.checker = around, None, self
        self.counts, self._seed = around.history.counts, seed
        self.rng = random.Random(f"{seed}/deploys")
        self.ended = asyncio.Event()
        self.urls = urls_of(places)
        self.apps = {version: make_app(version, self) for version in VERSIONS}
        self.app = self.apps["1"]
        self.version_of: dict[str, str] = {}
        """By the name of the worker."""
        self._state, self._index = StateMachine(), 0
        self._unfinished: set[int] = set()
        self._submitted: list[tuple[int, str]] = []
        self._moved: set[int] = set()
        self._moved_versions: set[str] = set()
        """The runs, and the versions with all their runs, that the operator has asked to move."""
        self._pins: dict[int, str] = {}
        """The version of each job, when an entry last touched it."""
        self._pins_of_lease: dict[int, set[str]] = {}
        """By token, the job's version before and after the entry that granted the lease."""
        self._declines: defaultdict[int, dict[int, str]] = defaultdict(dict)
        """By job, the version that declined each token."""
        self._terms: set[int] = set()
        self._declared: TaskDeclaration | None = None
        self._declared_s = 0.0
        self._declarers: list[str] = []
        """The versions whose declarations have been in effect, in order."""
        self._order: tuple[str, ...] = ()
        """The versions, with the one that was last deployed or resumed first."""
        self._resumes: Counter[str] = Counter()
        """By version, the resumes that were sent and have not made it the latest."""
        self._was_draining: set[str] = set()
        """The draining versions before the entry that is being checked."""
        self._misfits: set[int] = set()
        """The jobs that were leased to a version that does not understand them."""

    def start(self) -> list[DeployWorkload | ScheduleUsers | WorkerHost]:
        """Return the clients that must end before the final checks."""
        self._process = Process(self.around.loop, self.name)
        self._client = real_client(self.around, self.urls, self.name, self._process, self.rng)
        self._process.start(self._run())
        users = ScheduleUsers(self.around, self._seed, self.urls)
        return [self, users, *(_Host(self, f"deploy-worker{n}") for n in range(2))]

    # --- checks ----------------------------------------------------------------------------------

    def ran(self, number: int, began_on: str, version: str) -> None:
        """A run or its child executes on `version`.

        Only a move changes a run's version (guides/deploys.md), from its next lease on. The repeat
        of a claim returns the earlier lease, whose delivery then already names the new version.
        """
        self.counts["pinned runs"] += 1
        delivery, own = current_execution().delivery, f"deployed@{version}"
        may_be_moved = number in self._moved or f"deployed@{began_on}" in self._moved_versions
        self.counts["moved runs that go on"] += began_on != version
        named = delivery.durable and delivery.durable.pinned_to
        if own not in self._pins_of_lease[delivery.token]:
            self.around.violated(f"pinned: run {number} is on {version}, which it is not pinned to")
        elif named != own and not (may_be_moved and named == MOVED_TO):
            self.around.violated(f"pinned: the delivery of run {number} on {version} names {named}")
        elif began_on != version and not (may_be_moved and own == MOVED_TO):
            self.around.violated(f"pinned: run {number} began on {began_on}, and is on {version}")

    def applied(self, index: int, term: int, state: StateMachine, applied: ApplyResult) -> None:
        """Check an entry when the first node applies it."""
        if index <= self._index:
            return
        self._index, self._state = index, state
        self._terms.add(term)
        self._follow_order(state.declarations.versions.order.get("deployed", ()))
        self._follow_declaration(state.declarations.tasks.named("order").get(DEPLOYED))
        for one in applied.touched:
            if isinstance(one, Execution) and one.job.queue == DEPLOYED:
                self._follow(one)
        self._was_draining = set(state.draining_versions)

    def _is_draining(self, version: str) -> bool:
        """Whether a version was draining throughout the entry."""
        name = f"deployed@{version}"
        return name in self._was_draining and name in self._state.draining_versions

    def _follow_order(self, order: tuple[str, ...]) -> None:
        """Only a resume lets a known version overtake another."""
        before, self._order = self._order, order
        for place, name in enumerate(before):
            if not set(before[:place]) <= set(order[: order.index(name)]):
                self._resumes[name] -= 1
                if self._resumes[name] < 0:
                    self.around.violated(f"version_overtakes: {name} was not resumed")

    def _yields(self, former: str, version: str) -> bool:
        """Whether a version is no longer in charge (reference/edge-cases/deploys.md)."""
        old, new, order = f"deployed@{former}", f"deployed@{version}", self._order
        return old in self._was_draining or (new in order and old not in order[: order.index(new)])

    def _is_of_latest_version(self, task: TaskDeclaration) -> bool:
        """A version that was resumed before it had a worker has the declaration of that time."""
        subject, known = ("task", task.name, task.queue), self._state.declarations.versions
        return bool({*self._order[:1]} & {*known.declaring("deployed", subject, task.fingerprint)})

    def _follow_declaration(self, new: TaskDeclaration | None) -> None:
        old, now_s = self._declared, self.around.loop.time()
        if old is not None and new is None:
            self.around.violated("declared_task_lost: the task is no longer declared")
        if new is None or new == old:
            return
        self.counts["task declarations"] += 1
        (version,) = msgspec.msgpack.decode(new.definition)["options"]["tags"]
        self._declarers.append(version)
        if self._is_draining(version):
            self.around.violated(f"draining_declares: version {version} has declared its task")
        is_held = now_s - self._declared_s < HOLD_S / 2
        if (
            old
            and new.fingerprint in old.superseded
            and is_held
            and not self._yields(*self._declarers[-2:])
            and not self._is_of_latest_version(new)
        ):
            self.around.violated("declared_task_undone: an older worker has undone a declaration")
        self._declared, self._declared_s = new, now_s

    def _check_call(self, job: Job) -> None:
        """Only version 2 takes a call with and without `note`."""
        payload, (version,) = msgspec.msgpack.decode(job.payload), job.options.tags
        has_note, is_marked = "note" in payload["args"], payload.get("sensitive") == ["note"]
        if version == ("1" if has_note else "3") or (has_note and not is_marked):
            self.around.violated(f"declared_task_call: job {job.id} does not fit version {version}")

    def _check_lease(self, execution: Execution) -> None:
        """A draining version begins only leftovers (guides/deploys.md): here, declined jobs."""
        job, version = execution.job, self.version_of[execution.latest.worker]
        pin = execution.table and execution.table.pin
        if pin and pin.token == execution.token and self._is_draining(version):
            self.counts["leftovers"] += 1
            if job.id not in self._misfits:
                self.around.violated(f"draining_begins: version {version} has begun job {job.id}")
        if version == ("1" if "note" in msgspec.msgpack.decode(job.payload)["args"] else "3"):
            self._misfits.add(job.id)

    def _follow(self, execution: Execution) -> None:
        job, violated = execution.job.id, self.around.violated
        if execution.job.options.task == "order":
            self._check_call(execution.job)
            if execution.token and execution.token not in self._pins_of_lease:
                self._check_lease(execution)
        self._pins_of_lease.setdefault(
            execution.token, {self._pins.get(job, ""), execution.version}
        )
        self._pins[job] = execution.version
        has_ended = execution.state in TERMINAL
        (self._unfinished.discard if has_ended else self._unfinished.add)(job)
        listed = self._state.durable.pinned.get(execution.version, {}).get(DEPLOYED, ())
        if execution.version and (execution in listed) == has_ended:
            violated(f"pinned_count: {execution.version} counts job {job} wrongly")
        if parked := execution.table and execution.table.parked:
            violated(f"deploy_parked: job {job} is parked: {parked.message}")
        attempt = execution.latest if execution.token else None
        if attempt and attempt.error and attempt.error.error_type == "InvalidArguments":
            if attempt.outcome is not Outcome.RELEASED:
                violated(f"declined_fails: job {job} has failed: {attempt.error.message}")
            declines = self._declines[job]
            self.counts["declines"] += attempt.token not in declines
            declines[attempt.token] = self.version_of[attempt.worker]
            if execution.version == f"deployed@{declines[attempt.token]}":
                violated(f"declined_pinned: job {job} stays on the version that has declined it")
            # Each new leader lets every code decline once more (reference/protocol/workers.md), and
            # may also be the one that commits a decline. A restart forgets them too.
            most = 1 + 2 * len(self._terms)
            if max(Counter(declines.values()).values()) > most:
                violated(f"declined_spins: job {job} returns to a version that has declined it")
        if has_ended and execution.state is not ExecutionState.SUCCEEDED:
            violated(f"deploy_result: job {job} is {execution.state.name}")

    # --- the client and the operator -------------------------------------------------------------

    async def _run(self) -> None:
        around = self.around
        while not around.honest and self._state.level < SERVED_LEVEL:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        number = 0
        while around.true_ms() < around.ends_ms:
            with contextlib.suppress(*_TEMPORARY, Conflict, NotFound):
                await self._submit(number := number + 1)
                if self.rng.random() < OPERATES:
                    await self._operate()
            await asyncio.sleep(min(self.rng.expovariate(1 / MEAN_PAUSE_S), 2 * MEAN_PAUSE_S))
        if number:
            await self._finish()
        self.ended.set()

    async def _submit(self, number: int) -> None:
        version, sleep_ms = self.rng.choice(VERSIONS), self.rng.choice([1, SUSPENDING_MS])
        note = {} if version == "1" else {"note": "new"}
        if self._submitted and self.rng.random() < 0.4:
            with contextlib.suppress(InvalidRequest):  # another version is declared
                args = {"number": number, "sleep_ms": sleep_ms, **note}
                created = await self._client.enqueue_task("order", args)
                self._submitted.append((number, created.execution_id))
                self.counts["tasks called by name"] += 1
            return
        order = self.apps[version].tasks["order"].with_options(limits=self.around.limit_uses())
        job = await order.submit(self._client, number, sleep_ms, **note)
        self._submitted.append((number, job.execution_id))

    async def _operate(self) -> None:
        """Runs move only to version 2, which understands all of them."""
        rng, client = self.rng, self._client
        version = f"deployed@{rng.choice(VERSIONS)}"
        if rng.random() >= MOVES:
            await rng.choice([client.drain_version, self._resume])(version)
            return
        if rng.random() < 0.2:
            self._moved_versions.add(version)
            selection = {"version": version}
        else:
            number, execution_id = rng.choice(self._submitted[-4:])
            self._moved.add(number)
            selection = {"execution_id": execution_id}
        self.counts["runs moved"] += (await client.move_runs(to=MOVED_TO, **selection)).moved

    async def _resume(self, name: str) -> None:
        """A version that starts meanwhile may replace the restored declaration at once."""
        version, before = name.partition("@")[2], len(self._declarers)
        self._resumes[name] += 1
        has_declared = version in self._declarers
        warnings = (await self._client.resume_version(name)).warnings
        if has_declared and not warnings and version not in self._declarers[before - 1 :]:
            self.around.violated(f"resumed_undeclared: the task of {name} is not restored")

    async def _finish(self) -> None:
        around = self.around
        while not around.honest:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        for version in VERSIONS:
            _Host(self, f"last-worker{version}", version)
        ends_s = around.loop.time() + END_S
        while around.loop.time() < ends_s:
            with contextlib.suppress(*_TEMPORARY, Conflict):
                if len(self._state.draining_versions) == len(VERSIONS):
                    await self._resume(f"deployed@{self.rng.choice(VERSIONS)}")
            await asyncio.sleep(0.5)
            if not self._unfinished:
                return
        around.violated(f"deploy_stuck: jobs {sorted(self._unfinished)[:5]} do not end")


class _Host(WorkerHost):
    """Starts each worker with `version`, or with a random one."""

    def __init__(self, workload: DeployWorkload, name: str, version: str = "") -> None:
        self._version = version
        super().__init__(workload, name)

    def _start(self) -> None:
        workload, version = self._workload, self._version or self._rng.choice(VERSIONS)
        workload.app = workload.apps[version]
        super()._start()
        workload.version_of[self._worker.name] = version
