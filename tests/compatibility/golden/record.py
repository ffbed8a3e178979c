"""Records a journal that uses every operation, and the state that it must produce.

Run `python tests/compatibility/golden/record.py` to record the journal of the highest feature
level. The journal of a released level is never recorded again.
"""

import base64
import json
import random
import zlib
from collections.abc import Iterator
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from timeball.client.runtime.release import VERSION
from timeball.cluster.state.archived.dead_letters import letters_moved
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import ExecutionRecord, Job, JobRecord
from timeball.cluster.state.schema import bulk, durable, notifications, operations, streams
from timeball.cluster.state.schema.api_keys import ROLES, ApiKey
from timeball.cluster.state.schema.audit import RESTORE, AuditNote, AuditRetention
from timeball.cluster.state.schema.declarations import (
    Declaration,
    QueueDeclaration,
    StoreUse,
    TaskDeclaration,
    Variant,
)
from timeball.cluster.state.schema.definitions import (
    At,
    Batch,
    BegunInterval,
    Cron,
    Dates,
    Debounce,
    Every,
    Interval,
    KeyRule,
    Options,
    Reaction,
    RetryPolicy,
    Scheduled,
    StoredWorkflow,
    Timetable,
    Window,
)
from timeball.cluster.state.schema.erasures import ErasedItem
from timeball.cluster.state.schema.feature_levels import (
    FIRST_LEVEL,
    PROVEN_STOPS,
    SERVED_LEVEL,
    SUPPORTED_LEVEL,
    TENANTS,
)
from timeball.cluster.state.schema.named_limits import PER_TENANT, Allowance, LimitUse
from timeball.cluster.state.schema.operations import (
    INSTRUCTIONS,
    AdminOperation,
    Advance,
    AdvanceTimetables,
    AnyOperation,
    Audited,
    BackfillJob,
    CancelJobs,
    CancelWorkflow,
    Change,
    Claim,
    ConfigureQueue,
    ContinueWorkflows,
    CreateApiKey,
    CreateJobs,
    CreateWorkflow,
    DeclareJob,
    Expire,
    Fail,
    Failure,
    Idempotent,
    InstructWorker,
    Lead,
    NewJob,
    OccurrenceOutcome,
    ParkTimetables,
    PauseJob,
    PurgeArchived,
    PurgeDead,
    PutJob,
    RaiseLevel,
    Release,
    ReleaseRows,
    Replay,
    ReplayArchived,
    ReportProgress,
    ResumeJob,
    RetryWorkflow,
    RevokeApiKey,
    RewindLogTime,
    SendRow,
    SetBudget,
    SkipExpired,
    Start,
    StartBulk,
    StartWorkflowRuns,
    StepBulk,
    StopBulk,
    Succeed,
    SucceedWithFollowUps,
    Success,
    TriggerJob,
    UpdateJob,
    UploadGraph,
    encode_entry,
)
from timeball.cluster.state.schema.outbox import NamedChange
from timeball.cluster.state.schema.requests import AwaitedReply
from timeball.cluster.state.schema.settings import (
    Budget,
    ClusterSettings,
    QueueChange,
    QueueSettings,
    RateLimit,
)
from timeball.cluster.state.schema.task_schedules import Lineage, TaskPut
from timeball.cluster.state.schema.worker_profiles import WorkerProfile
from timeball.cluster.state.schema.workflows import WHENS, GraphPart, StepDefinition, encode_steps
from timeball.cluster.state.snapshot import writer
from timeball.cluster.state.snapshot.dead_letter import Family, Related, encode_letter
from timeball.cluster.state.snapshot.job_loader import JobLoader
from timeball.wheel import TimeBuckets

HERE = Path(__file__).parent
EPOCH_MS = 1_764_480_000_000
ENTRIES = 800
BULK_ENTRIES = 80
DURABLE_ENTRIES = 300
UPGRADE_AT = 100
"""The journal starts at the previous release's level, like an upgraded cluster's, until here."""
REWINDS_AT = (120, 400, 650)
"""Here the clock, and log time with it, is set back."""
SETTINGS = ClusterSettings(
    keep_finished=40,
    keep_finished_ms=60_000,
    keep_dead=12,
    idempotency_window_ms=20_000,
    idempotency_keys=8,
    claim_memory_ms=15_000,
    max_pending=120,
    request_memory_ms=15_000,
    request_memory=40,
    claim_memory=40,
    keep_finished_bytes=30_000,
    keep_dead_bytes=9_000,
    catch_up_per_s=1,
    idempotency_max_window_ms=60_000,
    idempotency_keys_held=7,
)
OPTIONS = [
    Options("tenant-1"),
    Options(requires=("gpu", "linux"), tags=("é",)),
    Options(expires_ms=4_000_000_000_000, expires_after_ms=86_400_000),
    Options(expires_after_ms=2_000),
    Options(task="send"),
    Options("tenant-1", task="é"),
    Options("tenant-1", cleanup_timeout_ms=4_000, hold_key=True),
    Options("tenant-2", hold_key=True),
    Options("tenant-2", hold_key="until_dead"),
    Options(cleanup_timeout_ms=60_000),
]
KEY_RULES = [
    None,
    KeyRule(9_000),
    KeyRule(40_000, within_queue=True),
    KeyRule(reject=True),
    KeyRule(10**12),
    KeyRule(until_ended=True),
    KeyRule(until_ended=True, within_queue=True, reject=True),
]
POLICIES = [
    None,
    RetryPolicy(1),
    RetryPolicy(2, 500, 300, 4_000, 50),
    RetryPolicy(3, 100),
    RetryPolicy(4, 300, max_ms=700, backoff="linear", jitter_pct=100),
    RetryPolicy(3, 250, backoff="fixed", non_retryable_errors=("KeyError", "é")),
    RetryPolicy(9, max_ms=2_000, backoff="list", delays_ms=(0, 50, 3_000)),
]
TIMETABLES = [
    Timetable((Every(3_000, EPOCH_MS),)),
    Timetable((Every(7_000, EPOCH_MS),), until_ms=EPOCH_MS + 90_000, catch_up="all"),
    Timetable((Cron("*/5 * * * *", "Europe/Berlin"),), catch_up="none", overlap="skip"),
    Timetable(
        (Every(2_000, EPOCH_MS), At((EPOCH_MS + 5_500, EPOCH_MS + 9_500))),
        jitter_ms=700,
        exclusions=(Dates(((735_000, 735_002),)), Window("0 0 * * *")),
        overlap="cancel_running",
        pause_on_failure=True,
    ),
    Timetable((Every(2_000, EPOCH_MS),), max_runs=9, overlap="buffer_one"),
    Timetable((Interval(0, EPOCH_MS, 1, "Europe/Berlin", immediately=True),)),
    Timetable((Interval(2_000, 0, after_end=True),), jitter_ms=300, overlap="skip"),
]


class DeadLetterArchive:
    """The dead letters of a state machine as an archive has them, to build operations from."""

    def __init__(self, machine):
        self.machine = machine
        self.letters = {}
        """By (job, nominal time): the record at the time of death, and the live job."""

    def follow(self, applied):
        """Call it after each entry. It misses a letter that left memory in its own entry."""
        for what, _, _, job, nominal_ms, *_, why in applied.events:
            if what == EventKind.REPLAYED or (what == EventKind.PURGED and why == "requested"):
                self.letters.pop((job, nominal_ms), None)
        for dead in self.machine.dead:
            if (dead.job.id, dead.nominal_ms) not in self.letters:
                self.letters[dead.job.id, dead.nominal_ms] = self._record(dead), dead.job

    def _record(self, dead):
        job = writer._job_record(dead.job, self.machine._store.keys)
        execution = msgspec.msgpack.decode(writer._execution_record(dead), type=ExecutionRecord)
        record = msgspec.msgpack.decode(job, type=JobRecord)
        return msgspec.structs.replace(record, execution=execution)

    def replay(self, *holds):
        letters = []
        for hold in holds:
            record, job = self.letters[hold]
            execution, _ = JobLoader().load_alone(record, self.machine.applied_index)
            ended = job if job.recurrence and self.machine.job(job.id) is None else None
            letters.append((*hold, execution.token, encode_letter(record, execution, ended)))
        return ReplayArchived(letters_moved(self.machine.counters), letters)

    def purge(self, *holds):
        records = [self.letters[hold][0] for hold in holds]
        letters = [
            (*hold, one.execution.token, one.queue)
            for hold, one in zip(holds, records, strict=True)
        ]
        return PurgeArchived(letters_moved(self.machine.counters), letters)


class Recorder:
    """Generates operations that are valid for the state, and some that are not."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.machine = StateMachine()
        self.archive = DeadLetterArchive(self.machine)
        self.now_ms = EPOCH_MS
        self.entries: list[tuple[int, bytes]] = []
        self.tokens: list[tuple[int, int, int]] = [(4096, EPOCH_MS, 8192)]
        """Leases that were granted at some time, whether or not they have ended."""

    def record(self, count: int) -> None:
        self.apply(1, [Lead("a", SETTINGS), RaiseLevel(FIRST_LEVEL, SERVED_LEVEL)])
        index = 1
        while len(self.entries) < count:
            index += self.rng.choice([1, 1, 1, 2])  # barriers carry nothing for the state
            self.now_ms += self.rng.choice([0, 1, 5, 40, 300, 1_500])
            operations = [
                self.with_id(self.operation(index)) for _ in range(self.rng.randint(0, 4))
            ]
            operations = [one for one in operations if one.required_level() <= self.machine.level]
            if len(self.entries) == UPGRADE_AT:
                operations.append(RaiseLevel(SERVED_LEVEL, SUPPORTED_LEVEL, "a"))
            if len(self.entries) in REWINDS_AT:
                self.now_ms -= self.rng.choice([4_000, 15_000])
                operations = [RewindLogTime(self.now_ms)]
            self.apply(index, operations)

    def record_bulk_actions(self, count: int) -> None:
        """Append entries that act on what the others have left."""
        for _ in range(count):
            self.apply(self.entries[-1][0] + 1, [self.with_id(self.bulk_operation())])

    def record_shared_settings(self, count: int) -> None:
        """Append batches whose jobs all get the retry policy and the options of another job."""
        opened = QueueChange("active", max_bytes=0)
        self.apply(self.entries[-1][0] + 1, [ConfigureQueue(q, -1, opened) for q in ("mail", "é")])
        for _ in range(count):
            model, *jobs = [self.job() for _ in range(4)]
            batch = CreateJobs("", jobs, shared=(model.retry, model.options))
            self.apply(self.entries[-1][0] + 1, [batch])

    def record_declared_queues(self, count: int) -> None:
        """Append entries in which code and operators change the same queues."""
        rng, rate = self.rng, RateLimit(5, 1_000, 0)
        for _ in range(count):
            queue = rng.choice(["é", "mail", "none yet"])
            known = self.machine.declarations.queues.get(queue)
            limits = QueueSettings(
                "active", rng.choice([0, 5]), rng.randint(0, 2), rng.choice([None, rate])
            )
            expected = known.limits if known and rng.random() < 0.8 else QueueSettings()
            declare = operations.DeclareQueue(queue, "shop", limits, expected, rng.random() < 0.2)
            chosen = [self.with_id(declare), self.configure(), operations.ServeQueues([queue])]
            self.apply(self.entries[-1][0] + 1, chosen)

    def record_full_limit(self) -> None:
        """Keys of a daily rate whose budget shrinks, so that their windows must not grow."""

        def append(*chosen):
            self.apply(self.entries[-1][0] + 1, list(chosen))

        daily = Allowance(0, RateLimit(9, 86_400_000, 0))
        append(SetBudget(Budget()), operations.DeclareLimit("daily", "app", daily, None))
        job = NewJob("daily", b"", options=Options(limits=(LimitUse("daily"),)))
        holds = [operations.HoldLimit("daily", str(n), delay_ms=10**8) for n in range(120)]
        append(CreateJobs("", [job] * 4), *holds)
        append(SetBudget(Budget(100_000)))
        for one in self.machine.list_executions(queue="daily", limit=4).items:
            append(Claim("w0", "", 60_000, [(one.job.id, one.nominal_ms)]))
        append(SetBudget(Budget()))

    def record_named_limits(self, entries: int) -> None:
        """Jobs and acquisitions that use limits, which are changed, held and deleted meanwhile."""
        rng, durable_kind = self.rng, durable.CheckpointKind.ACQUIRE

        self.apply(self.entries[-1][0] + 1, [SetBudget(Budget())])

        def uses():
            names = rng.sample(["a", "b", "c"], rng.choice([1, 1, 2]))
            return tuple(LimitUse(name, rng.choice(["", "k"]), rng.randrange(4)) for name in names)

        def rate():
            return rng.choice(
                [None, RateLimit(9, 5_000, 0), RateLimit(300, 900, 0), RateLimit(5, 900, 4)]
            )

        for _ in range(entries):
            name, key = rng.choice("abc"), rng.choice([None, "", "k"])
            known = self.machine.limits.definitions.get(name)
            allowance = Allowance(rng.choice([0, 3]), rate())
            declare = operations.DeclareLimit(name, "app", allowance, known and known.declared)
            paused = rng.random() < 0.2
            changes = [
                *[declare] * 4,
                operations.ConfigureLimit(name, key, rng.choice([-1, 0, 2]), rate(), paused),
                operations.ConfigureLimit(name, key, reset=True),
                operations.HoldLimit(name, key, delay_ms=rng.choice([0, 700]), shorten=paused),
                operations.DeleteLimit(name),
            ]
            queue = self.machine.declarations.queues.get(name) or QueueDeclaration(name)
            limits = QueueSettings(max_concurrency=rng.randint(1, 3))
            override = QueueChange(max_concurrency=rng.randint(-1, 3))
            changes.append(operations.DeclareQueue(name, "app", limits, queue.limits, paused))
            changes.append(operations.ConfigureQueue(name, -1, override, paused))
            job = operations.NewJob("limited", b"", options=Options(limits=uses()))
            due = [one for _, bucket in self.machine.pending.upto(self.now_ms) for one in bucket]
            wanted = [(x.job.id, x.nominal_ms) for x in due if x.job.queue == "limited"][-12:]
            chosen = [rng.choice(changes), operations.CreateJobs("", [job])]
            for one in [x for x in self.machine.leased.values() if x.job.queue == "limited"]:
                hold, step = (one.job.id, one.nominal_ms, one.token), rng.choice("xy")
                write = partial(durable.CheckpointWrite, *hold, kind=durable_kind)
                writes = [
                    write(step, uses=uses(), has_turn=rng.random() < 0.5, renews=step == "y"),
                    write(rng.choice("xy"), uses=rng.choice([(), uses()]), settles=True),
                ]
                ends = [
                    operations.Suspend([durable.Suspension(*hold, waiting_for=(step,))]),
                    operations.Suspend([durable.Suspension(*hold, delay_ms=9, unstarted=True)]),
                    operations.Release([hold], [one.token]),
                    operations.Succeed([operations.Success(*hold, started_ms=self.now_ms)]),
                ]
                chosen += [operations.WriteCheckpoints(writes), *rng.sample(ends, rng.randrange(2))]
            self.now_ms += rng.choice([1, 90, 400])
            self.apply(
                self.entries[-1][0] + 1, [*chosen, operations.Claim("w", "", 30_000, wanted)]
            )

    def record_worker_profiles(self) -> None:
        """Append entries that store, replace and drop profiles, and create the job of an app."""
        old = WorkerProfile("mail", ("shop",), ("version:shop@1",), ("é", "send"), "c0de")
        plain = WorkerProfile("mail", (), (), (), "")
        chosen: list[AnyOperation] = [
            operations.RecordProfiles([old, plain]),
            operations.RecordProfiles([msgspec.structs.replace(old, tasks=("é",))], [plain.key]),
            operations.CreateJobs(
                "", [NewJob("apps", b"\xc0", options=Options(task="é", app="shop"))]
            ),
        ]
        for operation in chosen:
            self.apply(self.entries[-1][0] + 1, [operation])

    def record_store_uses(self) -> None:
        """Append entries in which workers record their stores, before and after a reset."""
        first, second = (StoreUse("mail", "shop", digit * 32, "s3://é") for digit in "01")
        uses = [[first], [second, StoreUse("", "", "", "")], [StoreUse("é", "", "2" * 32, "/x")]]
        chosen: list[AnyOperation] = [operations.UseStores(each) for each in uses]
        for operation in (*chosen, operations.ResetStores(), *reversed(chosen)):
            self.apply(self.entries[-1][0] + 1, [operation])

    def record_backups(self) -> None:
        """Append entries that create a key for backups, and confirm two with it."""
        key = CreateApiKey(ApiKey("backups", b"b" * 32, ("backup",)))
        use, confirm = operations.RecordKeyUse(key.key.digest), operations.ConfirmBackup()
        for operation in (use, key, use, confirm, use, confirm):
            self.apply(self.entries[-1][0] + 1, [operation])

    def record_single_actions(self) -> None:
        """Append entries that make a delayed job due, and cancel it twice."""
        jobs = CreateJobs("", [NewJob("single", b"", delay_ms=3_600_000)])
        self.apply(self.entries[-1][0] + 1, [SetBudget(Budget()), jobs])
        for kind in ("run_now", "cancel", "force_cancel"):
            [one] = self.machine.list_executions(queue="single", limit=1).items
            action = operations.ActOnExecution(one.job.id, one.nominal_ms, kind)
            self.apply(self.entries[-1][0] + 1, [action])

    def record_full_archive(self) -> None:
        """Append a request of which only one queue's job is refused."""
        jobs = [NewJob(queue, b"\xc0", idempotency_key=queue) for queue in ("full", "other")]
        create = operations.WithFullArchive(("full",), CreateJobs("full archive", jobs))
        self.apply(self.entries[-1][0] + 1, [operations.SetBudget(Budget()), create])
        assert "full" not in self.machine.queues
        assert "other" in self.machine.queues

    def record_tenants(self) -> None:
        """Append claims of tenants that are paused or at their limit, and of a job without one."""
        options = Options(limits=(LimitUse("seats", PER_TENANT),))
        jobs = [NewJob("tenants", b"", tenant=x, options=options) for x in ("a", "a", "b", "", "")]
        limit = operations.ConfigureLimit("seats", None, 1)
        self.apply(self.entries[-1][0] + 1, [SetBudget(Budget()), limit, CreateJobs("", jobs)])
        found = self.machine.list_executions(queue="tenants", limit=5).items
        claim = Claim("w0", "", 60_000, [(one.job.id, one.nominal_ms) for one in found])
        for tenant, paused in (("a", True), ("c", True), ("a", False)):
            self.apply(self.entries[-1][0] + 1, [operations.SetTenantPaused(tenant, paused), claim])

    def record_packing(self) -> None:
        """Append entries that pack jobs and keys, act on some, and leave others packed or out."""

        def append(*batch: operations.Operation) -> None:
            self.apply(self.entries[-1][0] + 1, list(batch))

        rules = [KeyRule(1_000), KeyRule(9_000), KeyRule(9_000, within_queue=True)]
        options = Options(task="remind", app="shop")
        job = NewJob("packed", b"\x01", options=options, tenant="ann")
        jobs = [
            msgspec.structs.replace(job, delay_ms=n, idempotency_key=f"p{n}", key_rule=rules[n % 3])
            for n in range(150)
        ]
        append(Lead("a", ClusterSettings()), SetBudget(Budget()), CreateJobs("", jobs))
        ids = [one.id for one in self.machine.list_jobs(queue="packed", limit=150).items]
        append(operations.PackJobs(ids), operations.PackKeys(10_000))
        edit = operations.UpdateJob(ids[0], 0, Change(delay_ms=5_000))
        append(edit, operations.CancelJobs(ids[1:4]), CreateJobs("", jobs[:5]))
        self.now_ms += 2_000
        ended, _ = self.machine.ended_keys(b"", 10_000, self.now_ms)
        append(operations.SweepKeys(ended), operations.UnpackJobs(0, self.now_ms, 10))
        assert self.machine.packed.count > len(self.machine.packed.out) >= 10

    def record_cluster_pause(self) -> None:
        """Append claims during a pause and after it. It comes last, since it ends paused."""
        pause, resume = operations.SetClusterPaused(True), operations.SetClusterPaused(False)
        jobs = CreateJobs("", [NewJob("maintained", b"")] * 2)
        self.apply(self.entries[-1][0] + 1, [SetBudget(Budget()), jobs])
        first, second = self.machine.list_executions(queue="maintained", limit=2).items
        for switch, one in ((pause, first), (pause, first), (resume, first), (pause, second)):
            claim = Claim("w0", "", 60_000, [(one.job.id, one.nominal_ms)])
            self.apply(self.entries[-1][0] + 1, [switch, claim])

    def record_declared_tasks(self, count: int) -> None:
        """Append entries that declare, move and remove tasks, some based on outdated state."""
        rng = self.rng
        for _ in range(count):
            name, former, queue = rng.choice("ab"), rng.choice("pq"), rng.choice("pq")
            known = self.machine.declarations.tasks.named(name).get(former)
            expected = known.fingerprint if known and rng.random() < 0.8 else ""
            task = TaskDeclaration(name, queue, "app", rng.choice(["", *"123"]), b"\x80", ("é",))
            self.apply(self.entries[-1][0] + 1, [operations.DeclareTask(task, former, expected)])

    def record_task_schedules(self, count: int) -> None:
        """Append entries that put, edit, lease and move the schedule of a task."""
        rng, hourly = self.rng, Timetable((Every(3_600_000, 0),))
        for _ in range(count):
            put = TaskPut("p", rng.choice([(), ("queue",)]), "", "é", put_in="q")
            options = Options(rng.choice(["", "k"]), tags=("managed-by:task:a",), task="a", put=put)
            queue, now_ms = rng.choice("pq"), self.machine.log_time_ms
            new = NewJob(queue, b"\x80", now_ms + 1, timetable=hourly, options=options)
            chosen: list[AnyOperation] = [operations.PutJob("p.ann", new)]
            if (job := self.machine.named("p.ann")) is not None and job.recurrence is not None:
                runs = list(job.recurrence.live.values())
                withheld = tuple(run.sequence for run in runs if rng.random() < 0.8)
                change = operations.Change(priority=rng.randrange(9), options=options)
                item = operations.Redefinition(job.id, job.version, queue, "", change, withheld)
                edit = operations.UpdateJob(job.id, 0, operations.Change(priority=9))
                lineage = Lineage(("p", "q"), False, ("q",), ("q", b"\x80"), "b")
                task = TaskDeclaration("a", "r", "app", "1", b"\x80", lineage=lineage)
                others = [*chosen, edit, operations.DeclareTask(task, "r", "")]
                chosen = [operations.FollowTasks([item]), rng.choice(others)][
                    :: rng.choice([1, -1])
                ]
            self.apply(self.entries[-1][0] + 1, chosen)

    def record_ended_schedules(self) -> None:
        """Append entries that end the schedules of a task, put them again, and delete them."""

        def append(*chosen: AnyOperation) -> None:
            self.apply(self.entries[-1][0] + 1, list(chosen))

        options = Options(tags=("managed-by:task:e",), task="e", put=TaskPut("ends"))
        for name in ("ends.kept", "ends.deleted", "ends.spared"):
            first_ms, once = self.entries[-1][0], Timetable((Every(1_000, 0),), max_runs=1)
            put = PutJob(name, NewJob("ends", b"\x80", first_ms, timetable=once, options=options))
            append(put)
            if (job := self.machine.named(name)) is None:
                continue
            if name == "ends.spared":
                append(TriggerJob(job.id, ""), CancelJobs([job.id], spared_ms=first_ms))
            else:
                last = Advance(job.id, 1, first_ms, (), first_ms, ended=True)
                append(AdvanceTimetables([last]), put)
            if name == "ends.deleted":
                append(CancelJobs([job.id]))
        now_ms = self.entries[-1][0]
        rule = BegunInterval(60_000, now_ms, immediately=True, begins_ms=now_ms + 1)
        for number, name in enumerate(["ends.again"] * 2 + ["ends.anew"] * 2):
            noticed = Timetable((rule,), now_ms, now_ms + 1_000 + number)
            first_ms = now_ms + 500 * (name == "ends.anew")  # which the pause withdraws
            append(PutJob(name, NewJob("ends", b"\x80", first_ms, timetable=noticed)))
            if (job := self.machine.named(name)) is not None:
                append(PauseJob(job.id), ResumeJob(job.id))
                last = Advance(job.id, job.version, job.planned_ms, (), job.planned_ms, ended=True)
                append(AdvanceTimetables([last]))
        carried = operations.CarriedRecord(3, now_ms - 1, 1, True, "moving", now_ms + 60_000)
        moved = NewJob("ends", b"\x80", now_ms + 1, timetable=Timetable((rule,)))
        put = PutJob("ends.carried", moved, record=carried)
        if self.machine.level >= put.required_level():
            append(put)

    def record_requests(self) -> None:
        """Append entries in which a job waits for a reply, and gets each kind of outcome."""

        def append(*chosen: AnyOperation) -> None:
            self.apply(self.entries[-1][0] + 1, list(chosen))

        for outcome in ("$replied/r", "$rejected/r", "restart", "end"):
            append(CreateJobs("", [NewJob("requests", b"\xc0")] * 2))
            runs = self.machine.list_executions(queue="requests", limit=2).items
            append(Claim("w0", "", 60_000, [(x.job.id, x.nominal_ms) for x in runs]))
            asker, asked = [(x.job.id, x.nominal_ms, x.token) for x in runs]
            receive = partial(durable.CheckpointWrite, kind=durable.CheckpointKind.RECEIVE)
            wait = receive(*asker, "ask", message=AwaitedReply(*asked[:2], "r").message)
            append(operations.ExpectReply(asker, (*asked[:2], "r"), ("requests",)))
            append(
                operations.SendMessage(*asked[:2], "m", "r", b"\x01"),
                operations.WriteCheckpoints([wait, receive(*asked, "next", message="m")]),
                operations.Suspend([durable.Suspension(*asker, waiting_for=("ask",))]),
            )
            assert self.machine._store.durable.awaiting
            if outcome == "end":
                append(Succeed([Success(*asked)]))
            elif outcome == "restart":
                append(operations.Suspend([durable.Suspension(*asked, restart=b"\x01")]))
            else:
                reply = durable.CheckpointWrite(*asked, "reply", value=b"\x02", message=outcome)
                append(operations.WriteCheckpoints([reply]))
            assert not self.machine._store.durable.awaiting

        # A child misses its deadline, and resumes with its parent.
        append(CreateJobs("", [NewJob("overdue", b"\xc0")]))
        holds = []
        for _ in ("parent", "child"):
            runs = self.machine.list_executions(queue="overdue", limit=2).items
            (run,) = [one for one in runs if not one.token]
            append(Claim("w0", "", 60_000, [(run.job.id, run.nominal_ms)]))
            holds.append((run.job.id, run.nominal_ms, run.token))
            child = NewJob("overdue", b"\xc0", options=Options(deadline_ms=60_000))
            call = durable.CheckpointWrite(
                *holds[-1], "c", durable.CheckpointKind.CALL, child=child
            )
            append(operations.WriteCheckpoints([call]))
        self.now_ms += 120_000
        append(
            operations.CancelOverdue([holds[1][:2]]),
            operations.Fail([operations.Failure(*x, non_retryable=True) for x in holds[::-1]]),
            operations.Replay([holds[0]]),
        )
        assert run.latest.finished_ms > run.finished_ms == 0

        # It misses it again while its own child runs, and resumes for a continuation.
        append(Claim("w0", "", 600_000, [holds[1][:2]]))
        hold = (*holds[1][:2], run.token)
        call = durable.CheckpointWrite(*hold, "d", durable.CheckpointKind.CALL, child=child)
        append(operations.WriteCheckpoints([call]), operations.Release([hold]))
        stopping = self.machine.execution(*run.table.checkpoints["d"].child)
        append(Claim("w0", "", 600_000, [(stopping.job.id, stopping.nominal_ms)]))
        self.now_ms += 120_000
        append(operations.CancelOverdue([hold[:2]]))
        encode, moved = msgspec.msgpack.encode, letters_moved(self.machine.counters)
        family = Family(encode(durable.TableRecord()), [Related(*hold[:2])])
        append(operations.ContinueExecution(child, encode(family), moved))
        assert stopping.table.replay_scope
        append(operations.Release([(stopping.job.id, stopping.nominal_ms, stopping.token)]))
        assert not stopping.cancel_requested

    def record_deploys(self, count: int) -> None:
        """Append entries in which pinned jobs are claimed by versions, declined and moved."""
        rng, versions, runs = self.rng, ["shop@1", "shop@2"], []
        self.apply(self.entries[-1][0] + 1, [SetBudget(Budget())])
        for _ in range(count):
            index = self.entries[-1][0] + 1
            self.now_ms += rng.choice([0, 40, 300])
            job = operations.NewJob("deploys", b"\xc0", options=Options(pin="shop"))
            chosen = [CreateJobs("", [job])]
            chosen.append(operations.DrainVersion(rng.choice(versions), rng.random() < 0.6))
            subject = ("task", rng.choice("abc"), "deploys")
            variant = Variant(subject, rng.choice("12"), rng.choice([b"", b"\x80"]))
            version, replaced = (
                f"shop@{rng.randrange(14)}",
                [Variant(subject, rng.choice(["", "1"]))],
            )
            chosen.append(
                operations.RecordVersion(version, [variant], replaced, rng.random() < 0.2)
            )
            for run in rng.sample(runs, min(3, len(runs))):
                name, offered = (run.job.id, run.nominal_ms), (f"version:{rng.choice(versions)}",)
                failure = operations.Failure(*name, run.token, message="é")
                claim = Claim("w0", "", 5_000, [name], offered)
                reports = [operations.Decline([failure]), operations.Fail([failure])]
                move = operations.MoveRuns([name], *rng.sample(versions, 2))
                chosen.append(rng.choice([claim, claim, *reports, move]))
            self.apply(index, chosen)
            if created := self.machine.job(index * operations.NUMBERED_PER_ENTRY):
                runs.append(created.executions)

    def record_batches(self, count: int) -> None:
        """Append entries in which the attempts of batch jobs expire, time out and fail."""
        rng, runs = self.rng, []
        for _ in range(count):
            index, options = self.entries[-1][0] + 1, Options(batch=Batch(rng.choice([2, 9]), 5))
            self.now_ms += 2_000
            job = operations.NewJob("batches", b"\xc0", retry=RetryPolicy(2), options=options)
            chosen = [CreateJobs("", [job])]
            for run in runs[-8:]:
                name = (run.job.id, run.nominal_ms)
                failure = operations.Failure(*name, run.token, timed_out=rng.random() < 0.7)
                ends = [operations.Expire([(*name, run.token, False)]), operations.Fail([failure])]
                claim = Claim("w0", "", 5_000, [name])
                chosen.append(rng.choice(ends) if run.token in self.machine.leased else claim)
            self.apply(index, chosen)
            if created := self.machine.job(index * operations.NUMBERED_PER_ENTRY):
                runs.append(created.executions)

    def record_stalled_queues(self, count: int) -> None:
        """Append entries in which a full queue lets jobs through, and plain jobs hold keys."""
        limits = QueueChange(max_concurrency_per_key=1, max_bytes=12_000)
        start = [SetBudget(Budget()), ConfigureQueue("stalled", -1, limits)]
        self.apply(self.entries[-1][0] + 1, start)
        for number in range(count):
            index = self.entries[-1][0] + 1
            job = NewJob("stalled", b"\xc0", options=Options(str(number), hold_key=True))
            self.apply(index, [CreateJobs(f"stalled/{number}", [job], 1, "stalled")])
            if created := self.machine.job(index * operations.NUMBERED_PER_ENTRY):
                run = created.executions
                name = (created.id, run.nominal_ms)
                self.apply(index + 1, [Claim("w0", "", 5_000, [name])])
                chosen = operations.LetThrough([name] * (number % 2), [name] * (number % 3))
                upload = UploadGraph(self.graph_part(), name)
                self.apply(index + 2, [Release([(*name, run.token)]), chosen, upload])

    def record_dead_holders(self) -> None:
        """Append entries in which dead letters hold a key, and are replayed, purged or left."""
        self.apply(self.entries[-1][0] + 1, [SetBudget(Budget())])
        for key, end in (("a", operations.Replay), ("b", operations.PurgeDead), ("c", None)):
            index = self.entries[-1][0] + 1
            job = NewJob("held", b"\xc0", options=Options(key, hold_key=True))
            self.apply(index, [CreateJobs("", [job, job])])
            first_id = index * operations.NUMBERED_PER_ENTRY
            runs = [self.machine.job(first_id + place).executions for place in range(2)]
            first, second = [(run.job.id, run.nominal_ms) for run in runs]
            claim = Claim("w0", "", 5_000, [second, first])
            self.apply(index + 1, [Claim("w0", "", 5_000, [first, second])])
            death = operations.Failure(*first, runs[0].token, non_retryable=True)
            self.apply(index + 2, [operations.Fail([death]), claim])
            assert first in self.machine.durable.keys.dead
            if end is not None:
                self.apply(index + 3, [end([(*first, 0)]), claim])

    def record_early_claims(self, count: int) -> None:
        """Append entries that also claim the job that they create, or the one that they wake."""
        rng, claim = self.rng, Claim("w0", "", 5_000, [])
        for _ in range(count):
            index = self.entries[-1][0] + 1
            jobs = [rng.choice([NewJob("early", b"\xc0"), self.job()])] * rng.choice([1, 1, 2])
            self.apply(index, [CreateJobs("", jobs), operations.EarlyClaim("early", claim)])
            if run := self.machine.leased.get(index * operations.NUMBERED_PER_ENTRY):
                name = (run.job.id, run.nominal_ms)
                snooze = durable.Suspension(*name, run.token, delay_ms=rng.choice([0, 50]))
                woken = operations.EarlyClaim("early", claim, name)
                self.apply(index + 1, [operations.Suspend([snooze]), woken])

    def record_audit_log(self, count: int) -> None:
        """Append a restore, and audited enqueues, rows and reports that overflow the log."""
        rng, note = self.rng, AuditNote(AuditRetention(600_000, 12_000), is_person=True)
        restore = [SetBudget(Budget()), Audited("", RESTORE, note=note)]
        self.apply(self.entries[-1][0] + 1, [*restore, Lead("a", self.machine.settings)])
        for _ in range(count):
            index, job, key = self.entries[-1][0] + 1, self.job(), f"audited-{rng.randrange(40)}"
            self.now_ms += rng.choice([0, 40])
            leased = self.some(self.machine.leased.values(), 2)
            change = NamedChange("audited", job.queue) if job.timetable else None
            actions = [
                ("createJob", CreateJobs("", [job])),
                ("sendOutboxRows", operations.SendRow(key, index - 1, job, schedule=change)),
                ("releaseOutboxRows", operations.ReleaseRows([key])),
                ("releaseExecutions", Release([(x.job.id, x.nominal_ms, x.token) for x in leased])),
                ("takeBackup", None),
            ]
            actor = rng.choice(["ada", "bob"])
            chosen = rng.sample(actions, 2)
            self.apply(index, [Audited(actor, name, "", "", one, note) for name, one in chosen])

    def record_deadlines_and_pauses(self, count: int) -> None:
        """Append entries in which jobs with deadlines are paused and resumed, and reach them."""
        rng = self.rng
        self.apply(self.entries[-1][0] + 1, [SetBudget(Budget())])
        for _ in range(count):
            index, job = self.entries[-1][0] + 1, self.job()
            self.now_ms += rng.choice([0, 40, 300])
            options = msgspec.structs.replace(
                job.options or Options(), deadline_ms=rng.choice([200, 2_000])
            )
            chosen = [CreateJobs("", [msgspec.structs.replace(job, options=options)])]
            if limited := sorted((x.job.id, x.nominal_ms) for x in self.machine.deadlines.times):
                chosen.append(operations.SetPaused(*rng.choice(limited), rng.random() < 0.6, "é"))
                chosen.append(Claim("w0", "", 5_000, [rng.choice(limited)]))
                chosen.append(operations.CancelOverdue(limited[:3]))
            self.apply(index, [*chosen, self.operation(index)])

    def record_awaited_jobs(self, count: int) -> None:
        """Append entries in which jobs wait for each other, and begin with the tables of others."""
        rng, machine, job = self.rng, self.machine, NewJob("awaiting", b"\xc0")
        room = [SetBudget(Budget()), operations.Lead("a", ClusterSettings(keep_finished=5))]
        self.apply(self.entries[-1][0] + 1, [*room, CreateJobs("", [job] * 3)])
        for _ in range(count):
            known = machine.list_executions(queue=job.queue, limit=8).items
            one, other = rng.choice(known), rng.choice(known)
            hold, name = (one.job.id, one.nominal_ms, one.token), rng.choice("xy")
            awaited = durable.Awaited(other.job.id, other.nominal_ms, (job.queue,))
            archived = rng.choice([None, None, None, durable.Ending(b"\x01")])
            kind = durable.CheckpointKind.CALL
            wait = durable.CheckpointWrite(*hold, name, kind, awaited=awaited, archived=archived)
            kept = list(other.table.checkpoints.values()) if other.table else []
            table = msgspec.msgpack.encode(durable.TableRecord(checkpoints=kept))
            ends = [
                operations.Suspend([durable.Suspension(*hold, waiting_for=(name,))]),
                operations.Succeed([operations.Success(*hold, b"\x02")]),
                operations.ContinueExecution(job, table, original=(other.job.id, other.nominal_ms)),
                CancelJobs([other.job.id]),
            ]
            claim = Claim("w0", "", 60_000, [(x.job.id, x.nominal_ms) for x in known])
            chosen = [operations.WriteCheckpoints([wait]), *rng.sample(ends, 2), claim]
            self.apply(self.entries[-1][0] + 1, chosen)

    def record_parking(self) -> None:
        """Append four parked runs. One goes on, one is retried, one is woken and one stays."""

        def append(*chosen: AnyOperation) -> None:
            self.apply(self.entries[-1][0] + 1, list(chosen))

        append(CreateJobs("", [NewJob("parked", b"\xc0")] * 4))
        runs = self.machine.list_executions(queue="parked", limit=4).items
        names = [(run.job.id, run.nominal_ms) for run in runs]
        append(Claim("w0", "", 5_000, names))
        holds = [(*name, run.token) for name, run in zip(names, runs, strict=True)]
        parked = durable.Parked("d", "step 'a'", "step 'é'", "why")
        append(
            operations.WriteCheckpoints([durable.CheckpointWrite(*hold, "a") for hold in holds]),
            operations.Suspend([durable.Suspension(*hold, parked=parked) for hold in holds]),
        )
        for name, kind in zip(names, bulk.OF_PARKED, strict=False):
            append(operations.ActOnExecution(*name, kind, bulk.Remedy("d", "a")))
        assert len(self.machine.durable.parked["parked"]) == 2

    def record_reactions(self) -> None:
        """Append endings with `on_end`: of a job, of a step, and of a step that gets no job."""

        def append(*chosen: AnyOperation) -> None:
            self.apply(self.entries[-1][0] + 1, list(chosen))

        append(SetBudget(Budget()), Lead("a", ClusterSettings()))
        reaction = Reaction("reactions", Options(task="ended"), 9, "", RetryPolicy(2), 500)
        call = msgspec.msgpack.encode({"task": "t", "args": {"card": "1"}, "sensitive": ["card"]})
        job = NewJob("ending", call, options=Options(task="t", on_end=reaction))
        steps = [StepDefinition("a", job), StepDefinition("b", job, (0,))]
        append(CreateJobs("", [job]), CreateWorkflow(GraphPart(steps)))
        step, alone = self.machine.list_executions(queue="ending", limit=2).items
        append(CancelJobs([alone.job.id]), Claim("w0", "", 5_000, [(step.job.id, step.nominal_ms)]))
        append(Fail([Failure(step.job.id, step.nominal_ms, step.token, "E", non_retryable=True)]))
        assert self.machine.queues["reactions"].scheduled == 3

    def record_longer_timeouts(self) -> None:
        """Append the replay of a run's copy that has timed out, after its task has got longer."""

        def append(*chosen: AnyOperation) -> None:
            self.apply(self.entries[-1][0] + 1, list(chosen))

        append(SetBudget(Budget()), Lead("a", ClusterSettings()))
        options = Options(task="slow", scheduled=Scheduled(2_000, "Europe/Berlin", 1_000))
        job = NewJob("slow", b"\xc0", retry=RetryPolicy(1), timeout_ms=10, options=options)
        definition = msgspec.msgpack.encode({"options": {"timeout_ms": 60_000}})
        task = TaskDeclaration("slow", "slow", "", "1", definition)
        append(CreateJobs("", [job]), operations.DeclareTask(task, "slow", ""))
        (copy,) = self.machine.list_executions(queue="slow", limit=1).items
        name = copy.job.id, copy.nominal_ms
        append(Claim("w0", "", 5_000, [name]))
        append(operations.Expire([(*name, copy.token, True)]), operations.Replay([(*name, 0)]))
        assert copy.job.timeout_ms == 60_000

    def record_repeats(self) -> None:
        """Append a backfill with its own line, whose first time fails and is then repeated."""

        def append(*chosen: AnyOperation) -> None:
            self.apply(self.entries[-1][0] + 1, list(chosen))

        append(SetBudget(Budget()), Lead("a", ClusterSettings()))
        now_ms = self.machine.log_time_ms
        timetable = Timetable((Every(60_000, now_ms),), overlap="skip")
        append(CreateJobs("", [NewJob("repeats", b"\x01", now_ms + 60_000, timetable=timetable)]))
        job = self.machine.list_executions(queue="repeats", limit=1).items[0].job
        times = [now_ms - 180_000, now_ms - 120_000, now_ms - 60_000]
        append(BackfillJob(job.id, job.version, times, at_once=2, latest_ms=times[0]))
        append(Claim("w0", "", 60_000, [(job.id, time_ms) for time_ms in times]))
        runs = self.machine.executions_of(job)
        assert [one.token > 0 for one in runs] == [True, True, False, False]
        append(Fail([Failure(job.id, times[0], runs[0].token, "E", non_retryable=True)]))
        repeat = (times[0], now_ms + 1)
        append(BackfillJob(job.id, job.version, [], [repeat], successes=[now_ms - 240_000]))
        assert self.machine.execution(job.id, now_ms + 1) is not None

    def record_awaited_times(self) -> None:
        """Append waits for three times of a schedule: one is run, one never, one still waits."""

        def append(*chosen: AnyOperation) -> None:
            self.apply(self.entries[-1][0] + 1, list(chosen))

        now_ms = self.machine.log_time_ms
        timetable = Timetable((Every(60_000, now_ms),))
        rates = NewJob("rates", b"\x01", now_ms + 60_000, timetable=timetable)
        append(CreateJobs("", [rates, rates, NewJob("waits-for-rates", b"\x01")]))
        kept, ended = (x.job for x in self.machine.list_executions(queue="rates", limit=2).items)
        (waiter,) = self.machine.list_executions(queue="waits-for-rates", limit=1).items
        append(Claim("w0", "", 60_000, [(waiter.job.id, waiter.nominal_ms)]))
        past_ms = now_ms - 60_000
        for name, job, time_ms in (("a", kept, past_ms), ("b", ended, past_ms), ("c", kept, 1)):
            wait = durable.CheckpointWrite(
                *(waiter.job.id, waiter.nominal_ms, waiter.token, name),
                kind=durable.CheckpointKind.CALL,
                awaited=durable.Awaited(job.id, time_ms, ("rates",)),
                awaited_time=durable.AwaitedTime("rates", time_ms, "é"),
            )
            append(operations.WriteCheckpoints([wait]))
        append(BackfillJob(kept.id, kept.version, [past_ms]), CancelJobs([ended.id]))
        append(Claim("w0", "", 60_000, [(kept.id, past_ms)]))
        token = self.machine.execution(kept.id, past_ms).token
        append(operations.Succeed([operations.Success(kept.id, past_ms, token, b"\x02")]))
        statuses = [one.status.name for one in waiter.table.checkpoints.values()]
        assert statuses == ["DONE", "FAILED", "PENDING"]
        job = NewJob("mail", b"\x80", options=Options(tags=(notifications.NOTIFICATION_TAG,)))
        condition = notifications.Condition(notifications.SCHEDULE_OVERDUE)
        rule = notifications.RuleDefinition("late", condition, job, 1_000, by="06:00")
        append(operations.PutNotificationRule(rule))
        assert "late" in self.machine.notification_rules

    def record_kept_arguments(self) -> None:
        """Append a run of a schedule that ends with a checkpoint. Retention must not follow it."""

        def append(*chosen: AnyOperation) -> None:
            self.apply(self.entries[-1][0] + 1, list(chosen))

        append(SetBudget(Budget()), Lead("a", ClusterSettings()))
        self.now_ms = due_ms = self.machine.log_time_ms + 1_000
        timetable = Timetable((Every(60_000, due_ms),))
        append(CreateJobs("", [NewJob("kept", b"\x01", due_ms, timetable=timetable)]))
        (run,) = self.machine.list_executions(queue="kept", limit=1).items
        append(
            AdvanceTimetables(
                [Advance(run.job.id, run.job.version, due_ms, [due_ms + 60_000], due_ms + 60_000)]
            )
        )
        append(Claim("w0", "", 60_000, [(run.job.id, due_ms)]))
        hold = run.job.id, due_ms, run.token
        append(operations.WriteCheckpoints([durable.CheckpointWrite(*hold, "c", value=b"\x02")]))
        append(Succeed([Success(*hold)]))
        assert run.job.recurrence is not None
        assert run.job.recurrence.begun[due_ms].payload == b"\x01"

    def record_rounds(self) -> None:
        """Append rounds of one name that wait for each other, are edited, and are deleted."""

        def append(*chosen: AnyOperation) -> None:
            self.apply(self.entries[-1][0] + 1, list(chosen))

        def put(payload: bytes, caller: tuple[int, int] | None = None) -> operations.PutJob:
            timetable = Timetable((At((self.now_ms,)),), overlap="buffer_one")
            options = Options(task="remind", tags=(payload.hex(),))
            job = NewJob("rounds", payload, self.now_ms, timetable=timetable, options=options)
            return operations.PutJob("rounds.ann", job, caller=caller)

        runs = []
        for payload in (b"\x01", b"\x02", b"\x03"):
            self.now_ms = self.machine.log_time_ms + 1_000
            append(put(payload))
            job = self.machine.named("rounds.ann")
            assert job is not None
            runs.append((job.id, self.now_ms))
            append(Claim("w0", "", 60_000, runs), put(payload + payload))
            append(
                AdvanceTimetables([Advance(job.id, 2, self.now_ms, [], self.now_ms, ended=True)])
            )
        assert self.machine.queues["rounds"].leased == 1
        append(
            CancelJobs([runs[0][0]], spared_ms=runs[1][1], spared_job=runs[1][0], whole_name=True)
        )
        append(put(b"\x04", runs[0]))
        assert (self.machine.queues["rounds"].scheduled, self.machine.named("rounds.ann")) == (
            1,
            None,
        )

    def record_erasures(self) -> None:
        """Append entries that erase some of the finished executions, and try unfinished ones."""
        page = self.machine.list_executions(limit=2_000)
        items = []
        for one in page.items[::3]:
            link = None if one.table is None else one.table.parent
            step = self.machine.workflows.steps_by_job.get(one.job.id)
            parent = None if link is None else (link.job, link.nominal_ms)
            workflow = 0 if step is None else step[0].workflow.id
            items.append(
                ErasedItem(one.job.id, one.nominal_ms, parent, workflow, "", (one.job.id,))
            )
        for start in range(0, len(items), 100):
            self.apply(self.entries[-1][0] + 1, [operations.Erase(items[start : start + 100])])
        self.apply(self.entries[-1][0] + 1, [operations.RaiseBarrier()])
        assert self.machine.erasures.size

    def record_compaction(self) -> None:
        """Append entries that expire the records of the queues with a limit, and compact."""
        for queue in sorted(self.machine.queues)[::2]:
            change = QueueChange(archive_keep_ms=1_000)
            self.apply(self.entries[-1][0] + 1, [operations.ConfigureQueue(queue, -1, change)])
        self.now_ms = self.machine.log_time_ms + 1_000
        for operation in (operations.ExpireHistory(self.now_ms, True), operations.Compact()):
            self.apply(self.entries[-1][0] + 1, [operation])

    def record_large_values(self) -> None:
        """Append entries in which one execution fills its table with the largest values."""
        rng, size = self.rng, durable.MAX_VALUE_BYTES

        def append(operation: AnyOperation) -> None:
            self.apply(self.entries[-1][0] + 1, [operation])

        append(SetBudget(Budget()))
        append(CreateJobs("", [NewJob("large", blob(rng, size))]))
        (execution,) = self.machine.list_executions(queue="large", limit=1).items
        append(Claim("w0", "", 5_000, [(execution.job.id, execution.nominal_ms)]))
        for number in range(16):
            kind, value = durable.CheckpointKind.VALUE, blob(rng, size)
            write = durable.CheckpointWrite(*self.tokens[-1], f"c{number}", kind, value)
            append(operations.WriteCheckpoints([write]))
        assert execution.table is not None
        assert len(execution.table.checkpoints) == 15

    def record_durable_tasks(self, count: int) -> None:
        """Append entries in which the executions write checkpoints, wait and call children."""
        rng, active = self.rng, QueueChange("active", 0, 0, RateLimit(0, 0, 0))
        opened = [ConfigureQueue(queue, -1, active) for queue in ("mail", "é")]
        self.apply(self.entries[-1][0] + 1, opened)
        for done in range(count):
            index = self.entries[-1][0] + 1
            self.now_ms += rng.choice([0, 1, 40, 300])
            chosen = [self.operation(index), self.durable_operation(), self.durable_operation()]
            if done == count * 2 // 3:  # the rest overdraws
                chosen += [
                    ConfigureQueue(q, -1, QueueChange(max_bytes=9_000)) for q in ("mail", "é")
                ]
            if rng.random() < 0.1:
                chosen[0] = self.bulk_operation()
            elif rng.random() < 0.01:
                self.now_ms -= 1_000
                chosen = [RewindLogTime(self.now_ms)]
            self.apply(index, [self.with_scope(self.with_id(one)) for one in chosen])

    def with_scope(self, operation: AnyOperation) -> AnyOperation:
        """The operation, sometimes for an API key that is limited to queues."""
        if isinstance(operation, AdminOperation | Idempotent) and self.rng.random() < 0.3:
            return operations.Scoped(self.rng.choice([("mail",), ("é", "m*")]), operation)
        return operation

    def durable_operation(self) -> AnyOperation:
        rng = self.rng
        everything = self.machine.list_executions(limit=999).items
        if not everything:
            return self.operation(self.entries[-1][0] + 1)
        targets = [one for one in everything if one.table] or everything
        target = rng.choice(rng.choice([targets, targets, everything]))
        names = list(target.table.checkpoints) if target.table else []
        if rng.random() < 0.15:
            rule = KeyRule(within_queue=rng.random() < 0.2, until_ended=True)
            key = target.job.idempotency_key or rng.choice("kl")
            job = msgspec.structs.replace(self.job(), idempotency_key=key, key_rule=rule)
            message = rng.choice("xy"), f"m{rng.randrange(20)}", blob(rng, 0, 9)
            return operations.SendOrStart(job, *message, rng.choice(["", "", key + message[1]]))
        match rng.randrange(14):
            case 13:
                return CancelJobs([target.job.id], rng.random() < 0.2)
            case 12:
                notes = blob(rng, 0, 9, 2_000), (f"é{rng.randrange(30)}",) * rng.randrange(3)
                items = [durable.Annotation(*hold, *notes) for hold in self.holds()]
                return operations.Annotate(items)
            case 0 | 1 | 2 | 3:
                return operations.WriteCheckpoints([self.write(one) for one in self.holds() * 2])
            case 4 | 5:
                return operations.Suspend([self.suspension(hold) for hold in self.holds()])
            case 6 | 7:
                message = rng.choice("xy"), f"m{rng.randrange(20)}", blob(rng, 0, 9)
                return operations.SendMessage(target.job.id, target.nominal_ms, *message)
            case 8:
                name = rng.choice(["", "", *names])
                return operations.EndSleep(target.job.id, target.nominal_ms, name)
            case 9 if rng.random() < 0.2:
                return operations.StageLetter(rng.randrange(3), blob(rng, 9, 900))
            case 9:
                return Replay(self.letters(), rng.choice(["", "", "0a", "3a"]))
            case _:
                due = self.some([one for one in targets if one.due_ms <= self.now_ms + 50], 6)
                named = [(one.job.id, one.nominal_ms) for one in due]
                return Claim("w0", "", 5_000, named, ("gpu", "linux"))

    def write(self, hold: tuple[int, int, int]) -> durable.CheckpointWrite:
        rng = self.rng
        kind = rng.choice(list(durable.CheckpointKind)[: durable.CheckpointKind.ACQUIRE])
        deadline = rng.choice([{"delay_ms": rng.choice([0, 900])}, {"until_ms": self.now_ms + 500}])
        parts = [
            {"value": blob(rng, 0, 9, 900)},
            deadline,
            {"message": rng.choice("xy"), **rng.choice([{}, deadline])},
            {"child": msgspec.structs.replace(self.job(), idempotency_key="", key_rule=None)},
        ]
        if rng.random() < 0.4:
            return durable.CheckpointWrite(*hold, "$streams", append=self.append())
        if rng.random() < 0.15:
            activity = rng.choice([*durable.Activity, durable.Activity.IDLE])
            heeds = rng.random() < 0.5
            lent = {
                "keeps_key": rng.random() < 0.5,
                "borrower": rng.choice(self.tokens or [hold])[:2],
            }
            return durable.CheckpointWrite(
                *hold, "$watch", activity=activity, heeds_pause=heeds, **lent
            )
        if rng.random() < 0.3:
            request, (job, nominal_ms, _) = (
                f"m{rng.randrange(20)}",
                rng.choice(self.tokens or [hold]),
            )
            parts[0]["message"] = rng.choice(["$replied/", "$rejected/"]) + request
            parts[2]["message"] = rng.choice(["$close", f"$reply/{job}/{nominal_ms}/{request}"])
        parts[-1]["shared"] = rng.choice([(), (("s", "s"),), (("s", "t"), ("t", "s"))])
        name = f"{rng.choice([0, *[int(kind)] * 9])}{rng.choice('abc')}"
        facts = {"call_hash": rng.choice([0, 2**47]), "drop": () if kind else self.unwanted()}
        facts["origin"] = "1|charge" if facts["call_hash"] else ""
        return durable.CheckpointWrite(*hold, name, kind, **parts[kind], **facts)

    def append(self) -> streams.Append:
        rng, sources = self.rng, ["$", "$0a", "0a", "0b"]
        items = [
            streams.Items(rng.choice("st"), rng.choice(sources), 2, b"\x01\x02") for _ in "123"
        ]
        discard = tuple(rng.sample(sources, rng.choice([0, 1])))
        return streams.Append(rng.choice([1, 1, 2, 2, 3]), tuple(items), discard)

    def unwanted(self) -> tuple[str, ...]:
        names = [kind + letter for kind in "0123" for letter in "abc"]
        return tuple(self.rng.sample(names, self.rng.choice([0, 0, 4])))

    def suspension(self, hold: tuple[int, int, int]) -> durable.Suspension:
        rng, execution = self.rng, self.machine.execution(*hold[:2])
        stored = execution.table.checkpoints.values() if execution and execution.table else ()
        pending = [one.name for one in stored if not one.finished_ms or rng.random() < 0.1]
        restart = blob(rng, 1, 90) if rng.random() < 0.1 else None
        delay_ms, output = rng.choice([0, 700]), blob(rng, 0, 30)
        rest = delay_ms, restart, self.now_ms, output, self.unwanted(), rng.random() < 0.2
        return durable.Suspension(*hold, tuple(pending), *rest)

    def apply(self, index: int, operations: list[AnyOperation]) -> None:
        entry = encode_entry(self.now_ms, operations)
        applied = self.machine.apply(index, entry)
        assert applied.halt is None, applied.halt
        self.entries.append((index, entry))
        self.archive.follow(applied)
        for operation, verdict in zip(operations, applied.results, strict=True):
            if isinstance(operation, Claim):
                granted: Any = verdict
                for (job, nominal_ms), token in zip(operation.executions, granted, strict=True):
                    if token:
                        self.tokens.append((job, nominal_ms, token))

    def with_id(self, operation: AnyOperation) -> AnyOperation:
        """The operation, sometimes under a request id, which may have been used before."""
        if isinstance(operation, AdminOperation) and self.rng.random() < 0.1:
            wrapped = self.rng.choice([operation, operation, None])
            note = AuditNote(AuditRetention(600_000, 8_000), emits_event=True)
            operation = Audited("ops", "someAction", "mail", "mail", wrapped, note)
        if not isinstance(operation, AdminOperation) or self.rng.random() < 0.7:
            return operation
        request_id = f"a{self.rng.randrange(60)}"
        return Idempotent(request_id, b"print", operation, self.rng.choice(["", "cursor"]))

    def operation(self, index: int) -> AnyOperation:
        rng = self.rng
        if rng.random() < 0.04:
            return self.declare()
        if rng.random() < 0.02:
            max_bytes = rng.choice([0, 0, -1, 100_000, 200_000, 400_000])
            retention_bytes = rng.choice([0, 30_000])
            return SetBudget(Budget(max_bytes, rng.choice([50, 90, 100]), "a", retention_bytes))
        if rng.random() < 0.04:
            return self.outbox_operation(index)
        if rng.random() < 0.06:
            return self.notification_operation()
        if rng.random() < 0.15:
            return self.workflow_operation()
        if rng.random() < 0.1:
            return self.scheduled_workflow()
        match rng.randrange(34):
            case 0 | 1 | 2 | 3 | 4:
                jobs = [self.job() for _ in range(rng.randint(0, 4))]
                request_id = rng.choice(["", f"r{rng.randrange(200)}"])
                first_part = rng.choice(["", f"r{rng.randrange(200)}"])
                return CreateJobs(request_id, jobs, rng.randrange(3), first_part)
            case 5 | 6 | 7 | 8 | 9:
                due = self.some(upto(self.machine.pending, self.now_ms), 4)
                named = [(one.job.id, one.nominal_ms) for one in due]
                if rng.random() < 0.2:
                    named.append((index * 4096, self.now_ms))
                worker = f"w{rng.randrange(3)}"
                offered = rng.choice([(), ("gpu", "linux"), ("gpu", "linux")])
                request_id = rng.choice(["", f"c{rng.randrange(99)}"])
                reserve = rng.random() < 0.5
                tasks = rng.choice([None, None, ("send",)]) if reserve else None
                return Claim(worker, request_id, 5_000, named, offered, reserve, tasks)
            case 10 | 11:
                return Start(self.holds())
            case 12 | 13 | 14 | 15:
                return Succeed(
                    [
                        Success(*hold, blob(rng, 0, 9, 900), self.now_ms - 3, self.output())
                        for hold in self.holds()
                    ]
                )
            case 16 | 17 | 18:
                return Fail([self.failure(hold) for hold in self.holds()])
            case 19:
                return Release(self.holds())
            case 20:
                return Expire([(*hold, rng.random() < 0.3) for hold in self.holds()])
            case 21:
                return AdvanceTimetables(list(self.advances()))
            case 22 if rng.random() < 0.5:
                gone = [one for one in self.archive.letters if not self.machine.execution(*one)]
                holds = self.some(gone, 2) + self.some(self.archive.letters, 1)
                return (self.archive.replay if rng.random() < 0.7 else self.archive.purge)(*holds)
            case 22:
                letters = self.letters()
                return Replay(letters) if rng.random() < 0.5 else PurgeDead(letters)
            case 31:
                waiting = self.some(upto(self.machine.pending, self.now_ms), 9)
                return SkipExpired([(one.job.id, one.nominal_ms) for one in waiting])
            case 23 | 24 | 25 | 26 | 27 | 28:
                return self.change()
            case 32 | 33:
                return self.api_key()
            case 29:
                return ReportProgress([(*hold, blob(rng, 1, 9, 900)) for hold in self.holds()])
            case _:
                if rng.random() < 0.2:
                    return RaiseLevel(
                        7, FIRST_LEVEL
                    )  # does nothing: the state is not at that level
                if rng.random() < 0.2:
                    leader = rng.choice("abc")
                    return Lead(leader, SETTINGS, identity=leader)  # as after a restore
                if rng.random() < 0.2:
                    instruction = rng.choice(["", *INSTRUCTIONS])
                    return InstructWorker(f"w{rng.randrange(3)}", instruction)
                if rng.random() < 0.5:
                    return self.configure()
                jobs = self.machine.list_jobs(limit=50).items
                return CancelJobs([job.id for job in self.some(jobs, 2)] + [12])

    def outbox_operation(self, index: int) -> AnyOperation:
        """Send or release a row, which may have been sent or released before."""
        rng = self.rng
        key, seen_index = f"row{rng.randrange(40)}", rng.choice([0, index - 1, index - 1, index])
        if rng.random() < 0.4:
            return ReleaseRows([key, *self.some(self.machine.row_receipts.held, 3)])
        if rng.random() < 0.4:
            job = NewJob("mail", blob(rng, 0, 20), self.now_ms + 1_000, timetable=TIMETABLES[0])
            change = NamedChange("mail.ann", "mail", rng.choice([None, (0, 0), (4096, 1)]))
            return SendRow(key, index - 1, rng.choice([job, job, None]), schedule=change)
        if rng.random() < 0.7:
            return SendRow(key, seen_index, self.job())
        part = GraphPart([StepDefinition("a", NewJob("mail", b"\xc0"))])
        return SendRow(key, seen_index, workflow=CreateWorkflow(part))

    def bulk_operation(self) -> AnyOperation:
        """Start or stop a bulk action, or take a step with whatever executions there are."""
        rng, running = self.rng, list(self.machine.bulk_actions.running.values())
        if len(running) < 3:
            kind = rng.choice(bulk.KINDS)
            to_queue = rng.choice(["mail", "moved"]) if kind == bulk.MOVE else ""
            request = bulk.BulkRequest(
                kind, "{}", "é", to_queue, kind == bulk.CANCEL, "ops", ("*",), 7
            )
            return StartBulk(request)
        action = rng.choice(running)
        if rng.random() < 0.1:
            return StopBulk(action.id, "stopped by ops", rng.random() < 0.5)
        position = None if rng.random() < 0.1 else (rng.randrange(99), 0)
        step = StepBulk(action.id, action.steps, position, left_alone=[("running", 1)])
        if action.request.kind == bulk.RETRY:
            replay = self.archive.replay(*self.some(self.archive.letters, 2))
            letters = [(*one, self.archive.letters[one[:2]][0].queue) for one in replay.executions]
            return msgspec.structs.replace(step, letters=letters, moved=replay.moved)
        unfinished = self.machine.list_unfinished((0, 0), action.id, 999).items
        named = [(one.job.id, one.nominal_ms) for one in self.some(unfinished, 4)]
        return msgspec.structs.replace(step, executions=named)

    def scheduled_workflow(self) -> AnyOperation:
        """Put or trigger a job that has steps, or start some of its occurrences."""
        job = self.machine.named("etl")
        if job is None or self.rng.random() < 0.1:
            step = NewJob(self.rng.choice(["mail", "é"]), b"\xc0")
            steps = [StepDefinition("a", step), StepDefinition("b", step, (0,))]
            options = Options(workflow=StoredWorkflow(encode_steps(steps), 2, (step.queue,)))
            timetable = self.rng.choice(TIMETABLES)
            new = NewJob("mail", b"\xc0", self.now_ms + 100, timetable=timetable, options=options)
            return PutJob("etl", new)
        if self.rng.random() < 0.3:
            return TriggerJob(job.id, "")
        waiting = self.some(job.recurrence.live, 3)
        return StartWorkflowRuns([(job.id, nominal_ms) for nominal_ms in waiting])

    def declare(self) -> AnyOperation:
        """Declare or remove one of two jobs, sometimes on the basis of outdated state."""
        name, fingerprint = self.rng.choice(["q.a", "q.b"]), self.rng.choice(["1", "2", "3", ""])
        known, job = self.machine.declarations.get(name), self.machine.named(name)
        expected = known.fingerprint if known and self.rng.random() < 0.9 else None
        timetable = Timetable((Every(60_000 * int(fingerprint or 1), EPOCH_MS),))
        new = NewJob("q", b"\xc0", self.now_ms + 60_000, timetable=timetable)
        is_versioned = "shop" in self.machine.declarations.versions.order
        if is_versioned and job and self.rng.random() < 0.3:  # a removal keeps the pause
            return operations.PauseJob(job.id, "é")
        may_stop = self.machine.level >= operations.SetStopped.LEVEL
        if may_stop and job and self.rng.random() < 0.5:
            reason = self.rng.choice(["é", ""])
            has_queues = not reason and self.machine.level >= PROVEN_STOPS
            return operations.SetStopped(job.id, reason, ("r",) if has_queues else ())
        declaration = Declaration(name, "q", "shop/m" if is_versioned else "m", fingerprint)
        if may_stop and not fingerprint:
            declaration = msgspec.structs.replace(declaration, moved_to="q.c", may_move_back=True)
        other = self.machine.named("q.a" if name == "q.b" else "q.b")
        moved = other.id if other and self.rng.random() < 0.3 else 0
        put = new if fingerprint else None
        return DeclareJob(declaration, put, expected, job.id if job else 0, moved)

    def workflow_operation(self) -> AnyOperation:
        rng = self.rng
        workflow = rng.choice([12, *list(self.machine.workflows.by_id)[-4:]])
        match rng.randrange(10):
            case 0:
                return UploadGraph(self.graph_part())
            case 1 | 2:
                key, scope = rng.choice(["", "", "k1", "k2"]), rng.choice(["", "scope:"])
                return CreateWorkflow(self.graph_part(), "é", key, scope, rng.choice([b"f", b"g"]))
            case 3:
                return CancelWorkflow(workflow, rng.random() < 0.3)
            case 4 | 5:
                return RetryWorkflow(workflow)
            case 6:
                return ContinueWorkflows()
            case _:
                success = Success(*rng.choice(self.holds() or self.tokens), blob(rng, 0, 9))
                jobs = [self.job() for _ in range(rng.randrange(2))]
                return SucceedWithFollowUps(success, jobs, rng.choice([None, self.graph_part()]))

    def graph_part(self) -> GraphPart:
        """A few steps, on their own or after those of a draft."""
        rng, workflows = self.rng, self.machine.workflows
        draft = rng.choice([0, *workflows.drafts])
        start = len(workflows.graphs[draft].steps) if draft else 0
        steps = []
        for place in range(start, start + rng.randint(1, 3)):
            job = msgspec.structs.replace(
                self.job(), timetable=None, idempotency_key="", key_rule=None
            )
            after = tuple(self.some(range(place), 2))
            steps.append(StepDefinition(f"s{place}", job, after, rng.choice([0, *WHENS])))
        return GraphPart(steps, draft, start)

    def api_key(self) -> AnyOperation:
        """Create or revoke one of a few keys, so that names and digests collide."""
        rng = self.rng
        name = f"key-{rng.randrange(6)}"
        if rng.random() < 0.3:
            return RevokeApiKey(name)
        digest = bytes([rng.randrange(30)]) * rng.choice([32, 32, 32, 5])
        queues = rng.choice([(), ("mail", "bills-*")])
        expires_ms = rng.choice([0, self.now_ms + 20_000])
        return CreateApiKey(ApiKey(name, digest, tuple(rng.sample(ROLES, 2)), queues, expires_ms))

    def configure(self) -> ConfigureQueue:
        """New settings for an existing queue, or for one that has no jobs."""
        rng = self.rng
        change = QueueChange(
            rng.choice(["active", "active", "active", "paused", "draining"]),
            rng.choice([-1, 0, 5]),
            rng.choice([-1, 0, 1]),
            rng.choice([None, RateLimit(0, 0, 0), RateLimit(5, 1_000, rng.choice([0, 3, 5]))]),
        )
        keep_ms, max_bytes = rng.choice([-1, 0, 60_000]), rng.choice([-1, 0, 1_000_000])
        change = msgspec.structs.replace(
            change, archive_keep_ms=keep_ms, archive_max_bytes=max_bytes
        )
        jobs, size = rng.choice([-1, 0, 0, 20]), rng.choice([-1, 0, 0, 30_000])
        change = msgspec.structs.replace(change, max_pending=jobs, max_bytes=size)
        version = rng.choice([-1, -1, 0, self.machine.counters.configured])
        return ConfigureQueue(rng.choice(["é", "é", "mail", "none yet"]), version, change)

    def change(self) -> AnyOperation:
        """A random change to a job, usually a recurring one."""
        rng = self.rng
        jobs = self.machine.list_jobs(limit=200).items
        recurring = [job for job in jobs if job.recurrence is not None]
        if not recurring:
            return PutJob("nightly", self.job())
        job = rng.choice(recurring if rng.random() < 0.9 else jobs)
        if rng.random() < 0.2:
            job = rng.choice([one for one in recurring if one.timetable_advances] or recurring)
            seen = (job.version, job.planned_ms, rng.choice([0, 0, 1]))
            return rng.choice([operations.SkipNext(job.id, seen), operations.Unskip(job.id)])
        if rng.random() < 0.3:
            job = rng.choice([one for one in recurring if one.timetable_advances] or [job])
            to_ms = job.planned_ms + (50 if job.id % 2 else -50)
            moved = operations.Adjustment(job.id, job.version, job.planned_ms, to_ms)
            return rng.choice(
                [
                    operations.SkipNext(job.id),
                    PauseJob(job.id, "", self.now_ms + 500),
                    operations.AdjustTimetables([moved]),
                ]
            )
        match rng.randrange(9):
            case 0:
                upcoming = [one for one in recurring if one.next_advance_ms > self.now_ms]
                job = rng.choice(upcoming or [job])
                return PauseJob(job.id, rng.choice(["", "maintenance"]))
            case 1 | 2:
                return ResumeJob(job.id, rng.random() < 0.3)
            case 3:
                return TriggerJob(job.id, rng.choice(["", f"r{rng.randrange(200)}"]))
            case 4:
                past = [self.now_ms - 9_000, self.now_ms - 5_000, self.now_ms - 1]
                return BackfillJob(job.id, job.version, past)
            case 5 | 6:
                version = rng.choice([0, job.version, 1])
                return UpdateJob(job.id, version, self.new_parts(job))
            case 7:
                return ParkTimetables([(job.id, job.version, "it failed")])
            case _:
                return PutJob(rng.choice(["nightly", "hourly", "é"]), self.job())

    def new_parts(self, job: Job) -> Change:
        rng = self.rng
        return Change(
            rng.choice([None, None, blob(rng, 0, 20, 300)]),
            rng.choice([None, None, RetryPolicy(4, 50)]),
            rng.choice([-1, 7]),
            rng.choice([-1, 800]),
            timetable=None if job.recurrence is None else rng.choice([None, *TIMETABLES]),
            delay_ms=rng.choice([-1, 400]) if job.recurrence is None else -1,
            requires=rng.choice([None, None, (), ("eu",)]),
            tags=rng.choice([None, None, ("new",)]),
            expires_ms=rng.choice([-1, -1, 0]),
            expires_after_ms=rng.choice([-1, -1, 0, 7_000]),
            options=rng.choice([None] * 8 + OPTIONS),
            task=rng.choice([None] * 6 + ["", "send"]),
            tenant=self.tenant() or None,
        )

    def job(self) -> NewJob:
        rng = self.rng
        if rng.random() < 0.2:
            options = Options(debounce=Debounce(b"digest", 2_000, rng.choice([0, 5_000])))
            key = rng.choice(["", f"d{rng.randrange(25)}"])
            return NewJob("mail", blob(rng, 0, 20), idempotency_key=key, options=options)
        recurring = rng.random() < 0.2
        return NewJob(
            rng.choice(["mail", "bills", "é"]),
            blob(rng, 0, 20, 300),
            first_ms=self.now_ms + 1_000 if recurring else rng.choice([0, self.now_ms - 50]),
            delay_ms=rng.choice([0, 0, 100, 4_000]),
            timetable=rng.choice(TIMETABLES) if recurring else None,
            priority=rng.randrange(10),
            partition_key=rng.choice(["", "tenant-1"]),
            retry=rng.choice(POLICIES),
            timeout_ms=rng.choice([0, 9_000]),
            idempotency_key=rng.choice(["", "", f"k{rng.randrange(25)}"]),
            fingerprint=rng.choice([b"f", b"g"]),
            options=rng.choice([None, None, *OPTIONS]),
            key_rule=rng.choice([None, None, *KEY_RULES]),
            tenant=self.tenant(),
        )

    def tenant(self) -> str:
        has_tenants = self.machine.level >= TENANTS
        return ("", "org-1", "é")[len(self.entries) % 3] if has_tenants else ""

    def notification_operation(self) -> AnyOperation:
        rng, name = self.rng, self.rng.choice(["n0", "n1", "n2"])
        rule = self.machine.notification_rules.get(name)
        if rule is None or rng.random() < 0.1:
            kind = {"n0": "job_died", "n1": "workflow_failed", "n2": "queue_stuck"}[name]
            options = Options(tags=(notifications.NOTIFICATION_TAG,))
            job = NewJob(rng.choice(["mail", "bills"]), b"\x80", options=options)
            condition = notifications.Condition(kind, rng.choice([(), ("m*", "bills")]))
            definition = notifications.RuleDefinition(name, condition, job, 1_000)
            return operations.PutNotificationRule(definition)
        if rng.random() < 0.05:
            return operations.DeleteNotificationRule(name, rng.choice([(), ("mail",)]))
        if rng.random() < 0.2:
            return operations.SendTestNotification(name, (), b"test")
        incident = rng.choice([None, *[notifications.Incident(self.now_ms, 3, 1, ("mail",))] * 3])
        counts = [example.count for example in rule.examples]
        revision = rule.revision - (rng.random() < 0.2)
        return operations.Notify(name, revision, incident, b"news", rule.count, counts)

    def holds(self) -> list[tuple[int, int, int]]:
        """Mostly active leases, and some that have ended."""
        held = [(one.job.id, one.nominal_ms, token) for token, one in self.machine.leased.items()]
        chosen = list(self.some(held, 3))
        if self.rng.random() < 0.3:
            chosen.append(self.rng.choice(self.tokens))
        return chosen

    def failure(self, hold: tuple[int, int, int]) -> Failure:
        rng = self.rng
        return Failure(
            *hold,
            error_type=rng.choice(["", "ValueError", "KeyError"]),
            message=rng.choice(["", "it failed", "é" * 50]),
            retry_after_ms=rng.choice([-1, -1, 0, 2_000]),
            non_retryable=rng.random() < 0.1,
            backtrace=rng.choice(["", "", "line 1\nline 2", "é" * 9_000]),
            output=self.output(),
            timed_out=(timed_out := rng.random() < 0.3),
            running=timed_out and rng.random() < 0.5,
        )

    def output(self) -> bytes:
        return blob(self.rng, 0, 0, 30, 9_000)

    def advances(self) -> Iterator[Advance]:
        for job in self.some(upto(self.machine.timetables, self.now_ms + 5_000), 3):
            after_ms = job.planned_ms
            nominals = [after_ms + 1_000 * (1 + step) for step in range(self.rng.randrange(3))]
            planned_ms = nominals[-1] if nominals else after_ms + 2_000
            occurrence_outcome = OccurrenceOutcome(
                after_ms, after_ms, 1, self.rng.randrange(3), "late"
            )
            yield Advance(
                job.id,
                job.version,
                after_ms,
                nominals,
                planned_ms,
                self.rng.choice([(), (occurrence_outcome,)]),
                self.rng.choice([None, None, occurrence_outcome]),
                self.rng.choice([0, 0, len(nominals)]),
                ended=self.rng.random() < 0.1,
            )

    def letters(self) -> list[tuple[int, int, int]]:
        """Dead letters with their last token, with no token, or with a wrong one."""
        return [
            (one.job.id, one.nominal_ms, self.rng.choice([one.token, 0, one.token - 1]))
            for one in self.some(self.machine.list_dead(limit=5).items, 2)
        ]

    def some(self, items: Any, max_count: int) -> list[Any]:
        found = list(items)
        return self.rng.sample(found, min(len(found), self.rng.randint(0, max_count)))


def blob(rng: random.Random, *sizes: int) -> bytes:
    """One repeated byte: large in the state, small in the compressed file."""
    return rng.randbytes(1) * rng.choice(sizes)


def upto(buckets: TimeBuckets[Any], end_ms: int) -> list[Any]:
    """The items in the buckets up to a timestamp."""
    return [item for _, items in buckets.upto(end_ms) for item in items]


def outcome(machine: StateMachine) -> dict[str, Any]:
    """The expected result of a replay: the digest, and readable totals for debugging."""
    return {
        "digest": machine.digest(),
        "level": machine.level,
        "log_time_ms": machine.log_time_ms,
        "totals": asdict(machine.counters),
    }


def replay(entries: list[tuple[int, bytes]], machine: StateMachine) -> dict[str, Any]:
    """Apply a whole journal and return its outcome."""
    for index, entry in entries:
        applied = machine.apply(index, entry)
        assert applied.halt is None, applied.halt
    return outcome(machine)


def load(path: Path) -> list[tuple[int, bytes]]:
    """The entries of a recorded journal with their indexes."""
    raw = zlib.decompress(base64.b64decode(path.read_text("ascii")))
    return msgspec.msgpack.decode(raw, type=list[tuple[int, bytes]])


def main() -> None:
    is_unreleased = SUPPORTED_LEVEL > SERVED_LEVEL and "dev" in VERSION
    assert is_unreleased, "the journal of a released level stays as it is"
    journal = HERE / f"level-{SUPPORTED_LEVEL}.journal"
    recorder = Recorder(seed=SUPPORTED_LEVEL)
    recorder.record(ENTRIES)
    recorder.record_bulk_actions(BULK_ENTRIES)
    recorder.record_durable_tasks(DURABLE_ENTRIES)
    recorder.record_shared_settings(20)
    recorder.record_declared_queues(30)
    recorder.record_large_values()
    recorder.record_store_uses()
    recorder.record_worker_profiles()
    recorder.record_deadlines_and_pauses(60)
    recorder.record_named_limits(150)
    recorder.record_full_limit()
    recorder.record_deploys(40)
    recorder.record_awaited_jobs(60)
    recorder.record_batches(20)
    recorder.record_declared_tasks(30)
    recorder.record_requests()
    recorder.record_task_schedules(30)
    recorder.record_ended_schedules()
    recorder.record_early_claims(30)
    recorder.record_stalled_queues(12)
    recorder.record_audit_log(60)
    recorder.record_reactions()
    recorder.record_parking()
    recorder.record_longer_timeouts()
    recorder.record_repeats()
    recorder.record_awaited_times()
    recorder.record_kept_arguments()
    recorder.record_rounds()
    recorder.record_erasures()
    recorder.record_compaction()
    recorder.record_backups()
    recorder.record_single_actions()
    recorder.record_full_archive()
    recorder.record_dead_holders()
    recorder.record_tenants()
    recorder.record_packing()
    recorder.record_cluster_pause()
    content = zlib.compress(msgspec.msgpack.encode(recorder.entries), 9)
    journal.write_text(base64.encodebytes(content).decode("ascii"), "ascii")
    text = json.dumps(outcome(recorder.machine), indent=2)
    journal.with_suffix(".json").write_text(text + "\n", "utf-8")


if __name__ == "__main__":
    main()
