"""Sample states with every kind of record, and the fields of those records by inspection."""

import ast
import enum
import functools
from collections import defaultdict, deque
from collections.abc import Iterator
from pathlib import Path

import msgspec

from compatibility.golden import record as golden
from support.workflows.durable_driver import DurableDriver
from support.workflows.state_driver import Driver, steps
from timeball.cluster.state.apply.reactions import owe
from timeball.cluster.state.indexes.fifo import Fifo
from timeball.cluster.state.indexes.idempotency_keys import IdempotencyKeys
from timeball.cluster.state.indexes.job_map import JobMap
from timeball.cluster.state.indexes.pages import Pages
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Runs
from timeball.cluster.state.schema.api_keys import ApiKey
from timeball.cluster.state.schema.audit import AuditNote, AuditRetention
from timeball.cluster.state.schema.bulk import BulkRequest, Remedy
from timeball.cluster.state.schema.declarations import StoreUse, TaskDeclaration, Variant
from timeball.cluster.state.schema.definitions import (
    Batch,
    Debounce,
    Every,
    KeyRule,
    NewJob,
    Options,
    Reaction,
    RetryPolicy,
    Scheduled,
    Timetable,
)
from timeball.cluster.state.schema.durable import (
    Awaited,
    AwaitedTime,
    CheckpointKind,
    CheckpointWrite,
    Ending,
    Parked,
    Suspension,
)
from timeball.cluster.state.schema.erasures import ErasedItem
from timeball.cluster.state.schema.named_limits import Allowance, LimitUse
from timeball.cluster.state.schema.operations import (
    ActOnExecution,
    Advance,
    AdvanceTimetables,
    Audited,
    BackfillJob,
    CancelJobs,
    Change,
    Claim,
    ConfigureLimit,
    ConfigureQueue,
    ConfirmBackup,
    CreateApiKey,
    CreateJobs,
    DeclareLimit,
    DeclareQueue,
    DeclareTask,
    DrainVersion,
    Erase,
    ExpectReply,
    HoldLimit,
    InstructWorker,
    Lead,
    LetThrough,
    PackJobs,
    PackKeys,
    PutJob,
    RaiseBarrier,
    RecordKeyUse,
    RecordProfiles,
    RecordVersion,
    ServeQueues,
    SetBudget,
    SetClusterPaused,
    SetPaused,
    SetTenantPaused,
    StageLetter,
    StartBulk,
    Succeed,
    SucceedWithFollowUps,
    Success,
    Suspend,
    TriggerJob,
    UnpackJobs,
    UpdateJob,
    UseStores,
    WriteCheckpoints,
)
from timeball.cluster.state.schema.requests import CLOSE, AwaitedReply
from timeball.cluster.state.schema.settings import Budget, QueueChange, QueueSettings, RateLimit
from timeball.cluster.state.schema.streams import Append, Items
from timeball.cluster.state.schema.task_schedules import Lineage, TaskPut
from timeball.cluster.state.schema.worker_profiles import WorkerProfile
from timeball.cluster.state.schema.workflows import GraphPart

ROOT = Path(__file__).resolve().parents[2]
SCALARS = (int, float, str, bytes, bytearray, enum.Enum, type(None))
CONTENTS = {
    Fifo: iter,
    Runs: lambda runs: [(one.nominal_ms, one) for one in runs.values()],
    JobMap: JobMap.newest_first,
    IdempotencyKeys: lambda keys: [*keys, keys._of_jobs, keys.packed],
    Pages: lambda pages: list(pages.read()),
}
"""Collections whose internals depend on their past, and how to read their items."""
SAMPLED_LEVEL = 10  # a released one, so that its entries stay as they are
SAMPLED_ENTRIES = (1_181, 1_050, 880, 800, 390, 200)


def fields(**names_by_class: str) -> set[str]:
    return {f"{kind}.{name}" for kind, names in names_by_class.items() for name in names.split()}


NOT_IN_SNAPSHOTS = fields(
    Store="dump policies _options touched reconfigured instructed ended_workflows events"
    " _timetables no_longer_finished"
    " roster_changes declaration_changes"
    " deleted_runs scope full_in_archive _next_job _next_token _next_occurrence",
    Workflows="views stopping ended_runs _oldest",
    QueueCounts="leased_by_key leased_to_workflows idle key_size",
    PackedJobs="was_used is_applying looked_up changed",
    # `name` has the settings of `model`, and `test_packing_model` tries each.
    Line="known_first_ms counted_due counted_until_ms model",
    TenantCounts="waiting delayed by_time",
    RecurringJobs="_bounds defined changes",
    TaskDeclarations="changes",
    Declarations="_by_module",
    DurableIndex="stopped left_over abandoned shortages returning",
    KeyHolders="freed",
    NamedLimits="changed _checks _epoch _rules",
    KeyState="epoch",
    Recurrence="after_end long_line",
    Receipt="_numbers queue",
    RememberedClaim="queue",
    EndedSchedules="_ownerless",
    _Line="newest",  # one that has been leased counts as none
)
"""Caches, what lasts for one entry, and derived fields that have one value in all samples."""
NOT_IN_ARCHIVE = fields(
    Job="executions size",
    Execution="size",
    ExecutionTable="parked pause places waiting_for",
    Recurrence="live history former known_ms asked begun successes previous size after_end rounds"
    " backfills failed_ms stops moved_from long_line",
    Workflow=(
        "agenda dropping scope schedule_queue time_zone previous_success_ms scheduled_ms queues"
        " edges size usage memory_bytes"
    ),
    Subgraph="causes failed jobs open open_steps unmet result_bytes",
    Graph="id users roots requirements size job_sizes usage",
    StepDefinition="job",
)
"""What only scheduling or the memory budget needs, and what the rows of other executions hold."""


@functools.cache
def field_names(kind: type) -> tuple[str, ...]:
    """The fields of a class of the state. Compiled classes do not list them, so read the source."""
    if not kind.__module__.startswith("timeball.cluster.state."):
        return ()
    if issubclass(kind, msgspec.Struct):
        return kind.__struct_fields__
    source = ROOT.joinpath(*kind.__module__.split(".")[1:]).with_suffix(".py").read_text("utf-8")
    (body,) = [one for one in ast.parse(source).body if getattr(one, "name", "") == kind.__name__]
    declared = [one.target.id for one in body.body if isinstance(one, ast.AnnAssign)]
    assigned = [
        node.attr
        for node in ast.walk(body)
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and getattr(node.value, "id", "") == "self"
    ]
    inherited = [name for base in kind.__bases__ for name in field_names(base)]
    return tuple(dict.fromkeys([*inherited, *declared, *assigned]))


def flatten(value: object) -> Iterator[object]:
    """The scalars and objects in a value, however its collections are nested."""
    if isinstance(value, dict):
        value = list(value.items())
    elif type(value) in CONTENTS:
        value = list(CONTENTS[type(value)](value))
    if isinstance(value, list | tuple | set | frozenset | deque):
        for item in value:
            yield from flatten(item)
    else:
        yield value


def find_fields(roots: list, skip=frozenset()) -> dict[str, list[object]]:
    """Map each field, as "Class.name", to the records that have it and are reachable from a root.

    A field in `skip` is neither listed nor followed. Structs are values: they count once per use.
    """
    found = defaultdict(list)
    for root in roots:
        waiting, seen = [root], {id(root)}
        while waiting:
            record = waiting.pop()
            for name in field_names(type(record)):
                field = f"{type(record).__name__}.{name}"
                if field in skip:
                    continue
                found[field].append(record)
                for item in flatten(getattr(record, name)):
                    if isinstance(item, msgspec.Struct):
                        waiting.append(item)
                    elif not isinstance(item, SCALARS) and id(item) not in seen:
                        seen.add(id(item))
                        waiting.append(item)
    return found


def value_of(record: object, field: str) -> object:
    return getattr(record, field.partition(".")[2])


def set_value(record: object, field: str, value: object) -> None:
    assign = msgspec.structs.force_setattr if isinstance(record, msgspec.Struct) else setattr
    assign(record, field.partition(".")[2], value)


def ended_records(state):
    """What the archive stores: executions, recurring jobs and workflows that have ended."""
    jobs = [job for job in state._store.jobs.newest_first() if job.recurrence and job.state]
    workflows = [one for one in state.workflows.newest_first() if one.state and not one.dropping]
    return [*state.finished_executions(), *jobs, *workflows]


def sample_states():
    """The state at several points of a golden journal."""
    entries = golden.load(golden.HERE / f"level-{SAMPLED_LEVEL}.journal")
    machines = [StateMachine() for _ in SAMPLED_ENTRIES]
    for machine, count in zip(machines, SAMPLED_ENTRIES, strict=True):
        golden.replay(entries[:count], machine)
    driver = Driver()  # the journal has few ended workflows, and none of them with added steps
    driver.create("a", "b a")
    driver.add("a", "c")
    driver.succeed("a/c")
    driver.kill("b")
    busy = Driver()  # and it may have none of the following at these points
    busy.create("a", "b a", b={"options": Options(requires=("gpu",))})
    busy.claim("a")
    busy.upload(steps("x", "y"), size=1)
    busy.apply(ConfigureQueue("q", -1, QueueChange(rate_limit=RateLimit(1, 1_000, 5))))
    window = RateLimit(5, 1_000, 0)
    for starts, queue in enumerate("st", 1):
        busy.apply(ConfigureQueue(queue, -1, QueueChange(rate_limit=window)))
        busy.machine.configured[queue].meter.window.add_leases(window, 0, busy.now_ms, starts)
    busy.apply(InstructWorker("w", "quiet"))
    busy.apply(DeclareQueue("r", "shop", QueueSettings(max_concurrency=2), QueueSettings()))
    busy.apply(DeclareTask(TaskDeclaration("pay", "r", "shop", "1", b"\x80", ("card",)), "r", ""))
    lineage = Lineage(("r",), True, ("q",), ("q", b"\x80"), "charge")
    busy.apply(DeclareTask(TaskDeclaration("bill", "r", "shop", "1", lineage=lineage), "r", ""))
    busy.apply(RecordVersion("shop@1", [Variant(("task", "pay", "r"), "1", b"\x80")]))
    busy.apply(ConfirmBackup(), RaiseBarrier())
    busy.apply(CreateApiKey(ApiKey("used", b"u" * 32, ("work",))), RecordKeyUse(b"u" * 32))
    once = Timetable((Every(1_000, 0),), max_runs=1)
    owned = Options(tags=("managed-by:task:t",), task="t")
    busy.apply(PutJob("once", NewJob("r", b"\xc0", busy.now_ms, timetable=once, options=owned)))
    last = Advance(busy.machine.named("once").id, 1, busy.now_ms, (), busy.now_ms, ended=True)
    busy.apply(AdvanceTimetables([last]))
    for interval_ms in (1_000, 2_000):
        edited = NewJob("r", b"\xc0", timetable=Timetable((Every(interval_ms, 0),)))
        busy.apply(PutJob("edited", edited))
    busy.apply(ServeQueues(["r"]), UseStores([StoreUse("r", "shop", "0" * 32, "s3://values")]))
    for action, admins_only in (("takeBackup", True), ("pauseQueue", False)):  # both are dropped
        too_large = AuditNote(AuditRetention(60_000, 1), job=1, admins_only=admins_only)
        busy.apply(Audited("ops", action, note=too_large))
    note = AuditNote(AuditRetention(60_000, 9_000), True, "why", admins_only=True)
    busy.apply(
        Audited("ops", "pauseQueue", "t", "t", ConfigureQueue("t", -1, QueueChange("paused")), note)
    )
    busy.apply(SetClusterPaused(True))
    busy.apply(SetTenantPaused("acme", True))
    busy.apply(Audited("app", "signIn", note=AuditNote(note.retention)))
    others = [durable_state(), limited_state(), requests_state(), copies_state(), erased_state()]
    others += [packed_state(), shares_state(), scheduled_state(), backfilled_state()]
    return [*machines, driver.machine, busy.machine, dead_holder_state(), *others, restored_state()]


def packed_state():
    """Two lines, jobs that are out, and packed keys of both scopes."""
    driver = Driver()
    for count, queue in enumerate("pq", 3):
        rule = KeyRule(within_queue=queue == "p")
        jobs = [NewJob(queue, b"", idempotency_key=f"k{n}", key_rule=rule) for n in range(count)]
        created = driver.apply(CreateJobs("", jobs)).jobs
        driver.apply(PackJobs([one.job for one in created]), PackKeys(count))
    driver.apply(UnpackJobs(1, driver.now_ms, 1))
    return driver.machine


def scheduled_state():
    """An ended copy of a schedule's run, and the workflow that it has started."""
    driver = Driver()
    options = Options(scheduled=Scheduled(driver.now_ms - 1_000, "Europe/Berlin", 1_000))
    driver.apply(CreateJobs("", [NewJob("q", b"\xc0", options=options)]))
    (copy,) = driver.machine._store.jobs.newest_first()
    run = copy.id, copy.planned_ms
    (token,) = driver.apply(Claim("w", "", 1_000, [run]))
    driver.apply(SucceedWithFollowUps(Success(*run, token, b"\xc0"), steps=GraphPart(steps("a"))))
    return driver.machine


def backfilled_state():
    """Schedules with a failure, and with repeats that have ended, have begun and wait."""
    driver = DurableDriver()
    for at_once in (0, 2):
        times = [driver.now_ms - ago_ms for ago_ms in (4_000, 3_000, 2_000, 1_000)]
        timetable = Timetable((Every(1_000, driver.now_ms),), overlap="skip")
        job = driver.submit(timetable=timetable, first_ms=driver.now_ms + 1_000).job
        repeats = [(time_ms, driver.now_ms + 1 + place) for place, time_ms in enumerate(times)]
        driver.apply(BackfillJob(job.id, 1, (), repeats, at_once, latest_ms=times[0]))
        runs = [job.executions[nominal_ms] for _, nominal_ms in repeats]
        driver.fail(runs[0])
        driver.complete(runs[1])
        driver.lease(runs[2])
        driver.now_ms = job.planned_ms
        next_ms = job.planned_ms + 1_000
        driver.apply(AdvanceTimetables([Advance(job.id, 1, job.planned_ms, [next_ms], next_ms)]))
        driver.apply(BackfillJob(job.id, 1, (), latest_ms=times[at_once]))
    return driver.machine


def shares_state():
    """Request ids and merged keys, which count for their queues."""
    driver = Driver()
    options = Options(debounce=Debounce(b"digest", 10))
    for number, rule in enumerate([None, None, KeyRule(window_ms=60_000)]):
        name = f"key {number}"
        job = NewJob("q", b"\xc0", idempotency_key=name, key_rule=rule, options=options)
        driver.apply(CreateJobs(name, [job]))
    return driver.machine


def restored_state():
    """A schedule from before the cluster's latest identity, with a later run that has ended."""
    driver = Driver()
    driver.apply(Lead("a", driver.machine.settings, "lost"))
    hourly = NewJob("q", b"\xc0", driver.now_ms + 1, timetable=Timetable((Every(3_600_000, 0),)))
    job = driver.apply(PutJob("hourly", hourly)).job
    driver.apply(Lead("a", driver.machine.settings, "restored"))
    run = job, driver.apply(TriggerJob(job)).nominal_ms
    (token,) = driver.apply(Claim("w", "", 1_000, [run]))
    driver.apply(Succeed([Success(*run, token, b"\xc0")]))
    return driver.machine


def dead_holder_state():
    """Dead letters that hold a key, of which one has borrowed it."""
    driver = DurableDriver()
    options = Options("k", hold_key=True)
    parent = driver.submit(options=options)
    child = driver.call(parent, "call", options=options)
    driver.suspend(parent, "call")
    driver.fail(child)
    driver.fail(parent)
    return driver.machine


def erased_state():
    """A child that had a message, and is erased."""
    driver = DurableDriver()
    parent = driver.submit()
    child = driver.call(parent, "call")
    driver.complete(child)
    item = ErasedItem(
        child.job.id, child.nominal_ms, (parent.job.id, parent.nominal_ms), 0, "", (7,)
    )
    driver.complete(parent)
    driver.apply(Erase([item]))
    return driver.machine


def copies_state():
    """A dead and a leased asker, each with the copy of a reply."""
    driver = DurableDriver()
    asked, *askers = [driver.submit() for _ in range(3)]
    driver.write(asked, "reply", value=b"\x01", message="$replied/a")
    for asker in askers:
        driver.apply(ExpectReply(driver.lease(asker), (asked.job.id, asked.nominal_ms, "a")))
    driver.fail(askers[0])
    return driver.machine


def requests_state():
    """Executions that have replied or await a reply, and dead ones with the rarer options."""
    driver = DurableDriver()
    for dies in (True, False):
        run = driver.submit(options=Options(pin="shop"))
        driver.apply(Claim("w", "", 60_000, [(run.job.id, run.nominal_ms)], ("version:shop@1",)))
        for request in ("answered", "open"):
            driver.send(run, request)
            driver.receive(run, request)
        driver.write(run, "reply", message="$replied/answered", value=b"\x01")
        driver.receive(run, "close", CLOSE)
        if dies:
            driver.fail(run)
    asker = driver.submit()
    driver.receive(asker, "ask", AwaitedReply(run.job.id, run.nominal_ms, "open").message)
    driver.suspend(asker, "ask")
    driver.apply(DeclareLimit("api", "shop", Allowance(3), None))
    reaction = Reaction("r", Options(task="ended", tags=("a",)), 9, "key", RetryPolicy(2), 500)
    for options in (
        Options(task="t", batch=Batch(5, 10, "key")),
        Options(debounce=Debounce(b"digest", 10, 50, "key", ("user",)), inherited=("priority",)),
        Options(limits=(LimitUse("api", "key", 2),)),
        Options(on_end=Reaction("q", Options(task="ended"))),
        Options(on_end=Reaction("q", Options(task="ended"), stated=("priority",))),
        Options(on_end=reaction),
    ):
        run = driver.submit(options=options)
        driver.now_ms += 10
        driver.fail(run)
    owe(driver.machine._store, reaction, b"\x80")  # as after an entry without job ids left
    driver.machine._store.count_other_bytes()
    return driver.machine


def limited_state():
    """Limits with overrides and holds, and leases that have used and acquired their keys."""
    driver = DurableDriver()
    for name, burst in (("window", 0), ("bucket", 9)):
        driver.apply(DeclareLimit(name, "shop", Allowance(3, RateLimit(9, 1_000, burst)), None))
        driver.apply(ConfigureLimit(name, name, 2), HoldLimit(name, "held", delay_ms=1 + burst))
        driver.apply(ConfigureLimit(name, "paused", paused=True))
        hold = driver.lease(driver.submit(options=Options(limits=(LimitUse(name, "a", 2),))))
        uses = (LimitUse(name, name),)
        write = CheckpointWrite(*hold, "quota", CheckpointKind.ACQUIRE, uses=uses, has_turn=True)
        driver.apply(WriteCheckpoints([write]))
    options = Options(task="t", limits=(LimitUse("window", "b"),), batch=Batch(5, 10, "b"))
    hourly = Timetable((Every(3_600_000, driver.now_ms),))
    run = driver.submit(first_ms=driver.now_ms, timetable=hourly, options=options)
    driver.lease(run)
    driver.apply(UpdateJob(run.job.id, 0, Change(limits=())))
    options = Options(tags=("managed-by:task:t",), task="t", put=TaskPut("p", ("retry",), "q", "é"))
    driver.apply(PutJob("p.ann", NewJob("q", b"\x80", timetable=hourly, options=options)))
    return driver.machine


def durable_state():
    """A dead and a suspended execution, each with every part that a table can have."""
    driver = DurableDriver()
    for dies in (True, False):
        options = Options(deadline_ms=3_600_000)
        run = driver.submit(idempotency_key=f"key {dies}", first_ms=1, options=options)
        driver.send(run, "past")
        driver.receive(run, "first")
        driver.suspend(run, restart=b"\x01")
        driver.send(run, "unread", name="other")
        driver.receive(run, "second")
        driver.sleep(run, "sleep", until_ms=driver.now_ms + 1_000)
        driver.call(run, "pending")
        for sequence, source in enumerate("ab", 1):
            append = Append(sequence, (Items("s", source, 1, b"\x01"),) * (1 + dies))
            driver.apply(
                WriteCheckpoints([CheckpointWrite(*driver.lease(run), "$", append=append)])
            )
        other = driver.submit()
        awaited = Awaited(other.job.id, other.nominal_ms, (other.job.queue,))
        wait = CheckpointWrite(*driver.lease(run), "wait", CheckpointKind.CALL, awaited=awaited)
        driver.apply(WriteCheckpoints([wait]))
        time = AwaitedTime("rates", 1_000, "1970-01-01T00:00:01+00:00")
        day = msgspec.structs.replace(wait, name="day", awaited_time=time, archived=Ending(b"\x01"))
        driver.apply(WriteCheckpoints([day]))
        driver.fail(driver.call(run, "failed"))
        if dies:
            driver.fail(run)
        else:
            driver.suspend(run, "second")
            driver.apply(SetPaused(run.job.id, run.nominal_ms, True, "why"))
    for difference in ("accepted", "open"):
        hold = driver.lease(driver.submit())
        driver.apply(Suspend([Suspension(*hold, parked=Parked(difference, "a", "b", "why"))]))
        remedy = Remedy("accepted", "a", drop_messages=True, keep_messages=True)
        driver.apply(ActOnExecution(*hold[:2], "go_on", remedy))
        driver.apply(StartBulk(BulkRequest("go_on", "{}", remedy=remedy)))
    run = driver.submit(options=Options(pin="shop"))
    driver.apply(Claim("w", "", 60_000, [(run.job.id, run.nominal_ms)], ("version:shop@1",)))
    driver.apply(DrainVersion("shop@1", True))
    driver.apply(RecordProfiles([WorkerProfile("r", ("shop",), ("gpu",), ("order",), "c0de")]))
    driver.apply(ConfigureQueue(run.job.queue, -1, QueueChange(max_concurrency_per_key=1)))
    for key in ("ends", "cleans up", "holds"):
        options = Options(concurrency_key=key, cleanup_timeout_ms=60_000, hold_key=True)
        run = driver.submit(options=options)
        driver.receive(run, "never")
        driver.suspend(run, "never")
        if key != "holds":
            driver.apply(CancelJobs([run.job.id]))
        if key == "ends":
            driver.fail(run)
    run = driver.submit()
    append = Append(1, (Items("s", "$", 1, b"\x01"),))
    driver.apply(WriteCheckpoints([CheckpointWrite(*driver.lease(run), "$streams", append=append)]))
    driver.apply(CancelJobs([run.job.id]))
    driver.fail(run)
    lender = driver.submit(options=Options(concurrency_key="lends", hold_key=True))
    borrower = driver.call(lender, "child", options=Options(concurrency_key="lends"))
    driver.suspend(lender, "child")
    driver.lease(borrower)
    run = driver.submit()
    hold = driver.lease(run)
    write = WriteCheckpoints([CheckpointWrite(*hold, "overdrawn")])
    driver.apply(SetBudget(Budget(1)), write, SetBudget(Budget()))
    driver.apply(LetThrough([hold[:2]], [hold[:2]]))
    driver.apply(StageLetter(0, b"part"))
    return driver.machine
