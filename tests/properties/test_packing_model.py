"""A state that packs and one that does not get the same operations, and must show the same."""

import random
from collections import Counter

import pytest

from support.fixtures import EPOCH_MS
from support.sim.checks.sizes import check_sizes
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import (
    ExecutionRecord,
    ExecutionState,
    Job,
    JobRecord,
    JobState,
)
from timeball.cluster.state.queries import Span
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.bulk import BulkRequest
from timeball.cluster.state.schema.definitions import (
    Debounce,
    Every,
    KeyRule,
    NewJob,
    Options,
    RetryPolicy,
    Timetable,
)
from timeball.cluster.state.schema.durable import (
    Awaited,
    CheckpointKind,
    CheckpointWrite,
    Suspension,
)
from timeball.cluster.state.schema.erasures import ErasedItem
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL
from timeball.cluster.state.schema.named_limits import LimitUse
from timeball.cluster.state.schema.settings import ClusterSettings
from timeball.cluster.state.schema.workflows import GraphPart, StepDefinition
from timeball.cluster.state.snapshot import writer

KEYS = [f"k{number}" for number in range(500)]
OPTIONS = [
    None,
    Options(),
    Options(task="mail", app="shop", tags=("x",)),
    Options(task="mail", app="blog"),
    Options(task="sms", expires_after_ms=400_000),
    Options(limits=(LimitUse("api", "key"),)),
    Options(concurrency_key="one"),
    Options(deadline_ms=900_000),
]
NOTHING = op.CancelJobs([])


class Pair:
    """Two states with the same log, except that one gets `NOTHING` in place of packing.

    A third follows the one that packs, but starts again from a snapshot now and then.
    """

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.packs = StateMachine()
        self.plain = StateMachine()
        self.restarts = StateMachine()
        self.now_ms = EPOCH_MS
        self.ids = []
        self.leases = []
        self.dumps = []
        self.seen = Counter()
        # Without a limit on finished jobs, the pace of retention does not matter.
        settings = ClusterSettings(idempotency_window_ms=300_000, keep_finished=10**6)
        self.write([(op.RaiseLevel(1, SUPPORTED_LEVEL),) * 2])
        self.apply(op.Lead("n1", settings), op.ConfigureLimit("api", None, 50))

    def apply(self, *operations):
        """Apply one entry, perhaps with packing in between, and return the first result."""
        rng = self.rng
        mixed = []
        for operation in operations:
            mixed += [(self.packing(), NOTHING)] * (rng.random() < 0.3) + [(operation, operation)]
        mixed += [(self.packing(), NOTHING)] * (rng.random() < 0.5)
        results, expected = self.write(mixed)
        places = [at for at, (_, operation) in enumerate(mixed) if operation is not NOTHING]
        assert [shown(results[at]) for at in places] == [shown(expected[at]) for at in places]
        return results[places[0]]

    def write(self, mixed):
        index = self.plain.applied_index + 1
        entry = op.encode_entry(self.now_ms, [x for x, _ in mixed])
        one = self.packs.apply(index, entry)
        again = self.restarts.apply(index, entry)
        assert list(map(shown, again.results)) == list(map(shown, one.results))
        other = self.plain.apply(index, op.encode_entry(self.now_ms, [x for _, x in mixed]))
        assert (one.halt, other.halt) == (None, None)
        assert one.events.pack() == other.events.pack()
        for (operation, stand_in), result in zip(mixed, one.results, strict=True):
            if stand_in is NOTHING:
                self.seen[type(operation).__name__] += result
        return one.results, other.results

    def packing(self):
        rng = self.rng
        match rng.randrange(6):
            case 0:
                return op.PackKeys(rng.randrange(150))
            case 1:  # most of these have not ended
                return op.SweepKeys(self.packs.ended_keys(rng.randbytes(1), 99, 2**48)[0])
            case 2:
                line = rng.choice([*self.packs.packed.lines, 99])
                return op.UnpackJobs(line, self.now_ms + rng.choice([0, 10**5]), rng.randrange(40))
        return op.PackJobs(rng.sample(self.ids, min(len(self.ids), 200)))

    def some(self, count):
        jobs = map(self.plain.job, self.rng.sample(self.ids, min(count, len(self.ids))))
        return [(job.id, job.planned_ms) for job in jobs if job is not None]

    def create(self):
        rng = self.rng
        shared = {
            "queue": rng.choice("ab"),
            "options": rng.choice(OPTIONS),
            "tenant": rng.choice(["", "", "ann", "bob"]),
            "partition_key": rng.choice(["", "", "p"]),
            "priority": rng.choice([5, 5, 7]),
            "timeout_ms": rng.choice([0, 0, 9_000]),
            "retry": rng.choice([None, None, RetryPolicy(max_attempts=1)]),
        }
        rules = [
            None,
            None,
            KeyRule(100_000),
            KeyRule(within_queue=True),
            KeyRule(until_ended=True),
        ]
        rule = rng.choice(rules)
        jobs = []
        for _ in range(rng.choice([1, 5, 150])):
            later_ms = rng.randrange(1, 10**6)
            when = rng.choice([{}, {"delay_ms": later_ms}, {"first_ms": self.now_ms + later_ms}])
            key = {"idempotency_key": rng.choice(KEYS), "fingerprint": b"f", "key_rule": rule}
            payload = rng.randbytes(rng.choice([0, 9, 60, 1_024, 1_025]))
            jobs.append(NewJob(payload=payload, **shared, **when, **rng.choice([{}, key])))
        key = {"idempotency_key": rng.choice(KEYS), "fingerprint": b"f"}
        jobs.append(NewJob("a", b"", options=Options(debounce=Debounce(b"d", 10**5)), **key))
        jobs.append(NewJob("a", b"", timetable=Timetable((Every(10**6, 0),))))
        created = self.apply(op.CreateJobs("", jobs)).jobs
        self.ids += [one.job for one in created if one.status.name == "CREATED"]

    def step(self):
        rng = self.rng
        self.now_ms += rng.choice([0, 5, 3_000, 20_000])
        match rng.randrange(14):
            case 0 | 1 if len(self.ids) < 700:
                self.create()
            case 2:
                self.apply(op.CancelJobs([job for job, _ in self.some(15)]))
            case 3:
                changes = [
                    op.Change(delay_ms=rng.choice([0, 10**5])),
                    op.Change(first_ms=self.now_ms + rng.randrange(10**6)),
                    op.Change(priority=7),
                    op.Change(payload=b"x" * rng.choice([1, 2_000])),
                    op.Change(tags=("x",), tenant="ann"),
                ]
                edits = [op.UpdateJob(job, 0, rng.choice(changes)) for job, _ in self.some(8)]
                self.apply(op.Compact(), *edits)
            case 4 | 5:
                names = self.some(40)
                tokens = self.apply(op.Claim("w", "", 10**7, names))
                self.leases += [
                    (*x, token) for x, token in zip(names, tokens, strict=True) if token
                ]
            case 6:
                self.report()
            case 7:
                for name in self.some(3):
                    actions = [op.SetPaused(*name, True), op.SendMessage(*name, "n", "m")]
                    self.apply(rng.choice([*actions, op.ActOnExecution(*name, "run_now")]))
                self.apply(op.SkipExpired(self.some(30)))
            case 8:
                self.bulk()
            case 9:
                items = [ErasedItem(*name) for name in self.some(30)]
                self.apply(op.Erase(items), op.Replay([(*name, 0) for name in self.some(30)]))
            case 10:
                self.workflow()
            case 11 if rng.random() < 0.4:
                self.repair_time()
            case 12:
                self.snapshot()
            case 13:
                self.wait()
        self.go_on_with_snapshots()

    def report(self):
        leases = self.leases
        self.leases = []
        self.apply(
            op.Succeed([op.Success(*one) for one in leases[2::3]]),
            op.Fail([op.Failure(*one, "E") for one in leases[3::3]]),
            op.Release(leases[4::3]),
        )

    def wait(self):
        """Let a new run wait for three jobs, and then keep, drop or end those waits."""
        rng = self.rng
        (run,) = self.apply(op.CreateJobs("", [NewJob("a", b"")])).jobs
        name = run.job, run.nominal_ms
        lease = (*name, *self.apply(op.Claim("w", "", 10**7, [name])))
        others = {f"wait {number}": other for number, other in enumerate(self.some(3))}
        calls = [
            CheckpointWrite(
                *lease, call, CheckpointKind.CALL, awaited=Awaited(*other, tuple("abc"))
            )
            for call, other in others.items()
        ]
        self.apply(op.WriteCheckpoints(calls))
        awaited = self.awaited_among(others.values())
        dropped = tuple(others)[:2]
        endings = [
            op.Suspend([Suspension(*lease, tuple(others))]),
            op.Suspend([Suspension(*lease, delay_ms=10**6, drop=dropped)]),
            op.Suspend([Suspension(*lease, delay_ms=10**6, restart=b"\xc0")]),
            op.Succeed([op.Success(*lease)]),
        ]
        ending = rng.choice(endings)
        self.apply(ending)
        self.seen["waits"] += awaited
        if ending in endings[1:3]:
            self.seen["dropped waits"] += awaited - self.awaited_among(others.values())
        if rng.random() < 0.5:
            self.restarts.load(list(self.packs.dump()))
        self.write([(op.PackJobs([job for job, _ in others.values()]), NOTHING)])

    def awaited_among(self, names):
        return sum(self.plain.durable.is_awaited(job) for job, _ in names)

    def bulk(self):
        kind = self.rng.choice(["move", "move", "run_now", "cancel"])
        to_queue = self.rng.choice("bc") if kind == "move" else ""
        action = self.apply(op.StartBulk(BulkRequest(kind, "{}", to_queue=to_queue)))
        self.apply(op.StepBulk(action, 0, None, self.some(40)))

    def workflow(self):
        part = GraphPart(steps=[StepDefinition("only", NewJob("a", b"", delay_ms=10**6))])
        key = self.rng.choice(KEYS[:3])
        result = self.apply(op.CreateWorkflow(part, key=key, fingerprint=b"f"))
        self.write([(op.PackKeys(10**4), NOTHING)])
        if self.rng.random() < 0.5:
            self.apply(op.CancelWorkflow(result.id))

    def repair_time(self):
        """A repair revives the expired keys that are still in memory, so first let them all go."""
        ended = self.packs.ended_keys(b"", 10**6, self.now_ms)[0]
        self.write([(op.SweepKeys(ended), NOTHING)])
        while self.plain.keys.has_expired(self.now_ms):
            self.write([])
        if any(not key.holds(self.now_ms) for key in self.plain.keys if key.since_ms):
            return
        self.now_ms -= self.rng.choice([10_000, 200_000])
        looked_up = [op.SkipExpired(self.some(3))]
        self.apply(*looked_up, op.RewindLogTime(self.now_ms))
        self.seen["repairs"] += 1
        self.compare()

    def snapshot(self):
        if self.dumps or self.rng.random() < 0.6:
            self.dumps.append((self.packs.dump(), [], list(self.packs.dump())))
            return
        digest = self.packs.digest()
        self.packs.load(list(self.packs.dump()))  # a restart cuts the pages anew
        assert self.packs.digest() == digest
        self.seen["restarts"] += 1

    def go_on_with_snapshots(self):
        for dump, chunks, expected in list(self.dumps):
            chunks += [chunk for _ in range(3) if (chunk := next(dump, None))]
            if len(chunks) >= len(expected):
                assert [*chunks, *filter(None, dump)] == expected
                self.dumps.remove((dump, chunks, expected))
                self.seen["snapshots"] += 1

    def compare(self):
        digest = self.packs.digest()
        assert self.restarts.digest() == digest
        views = [view_of(one, self.now_ms, self.ids) for one in (self.packs, self.plain)]
        for name, found in views[0].items():
            assert found == views[1][name], name
        assert self.packs.digest() == digest, "a read has changed the state"
        jobs = sum(map(writer.count_jobs, self.packs.dump()))
        assert jobs == sum(map(writer.count_jobs, self.plain.dump()))
        check_sizes(self.packs)


def shown(result):
    if hasattr(result, "repeated"):
        return [(one.status, one.job, one.nominal_ms, one.holder) for one in result.jobs]
    return result


def pages_of(list_page, **filters):
    found = []
    after = None
    while True:
        page = list_page(after=after, limit=70, **filters)
        found += [one.stored(None) if isinstance(one, Job) else one.stored() for one in page.items]
        if (after := page.next_after) is None:
            return found


def key_of(key):
    if key is None:
        return None
    owner = key.queue, key.app(), key.tenant_digest()
    times = key.since_ms, key.window_ms, key.has_default_window, key.nominal_ms
    return key.covering_job(), key.fingerprint, owner, times


def view_of(machine, now_ms, ids):
    """All that the state shows of its jobs and keys."""
    unfinished = []
    after = (0, 0)
    while after is not None:
        page = machine.list_unfinished(after, 2**53, 50)
        unfinished.append([one.stored() for one in page.items])
        after = page.next_after
    jobs = list(filter(None, map(machine.job, ids)))
    lately = Span(now_ms - 100_000, now_ms + 100_000)
    scheduled = ExecutionState.SCHEDULED
    names = [name for key in KEYS for name in (key, ("a", key), ("b", key))]
    return {
        "lookups": [(job.stored(None), job.size, key_of(machine.key_of(job))) for job in jobs],
        "jobs": pages_of(machine.list_jobs),
        "some jobs": pages_of(machine.list_jobs, queue="a", state=JobState.ACTIVE, created=lately),
        "tagged jobs": pages_of(machine.list_jobs, tag="x", visible=lambda queue: queue == "b"),
        "executions": pages_of(machine.list_executions, visible=lambda queue: queue != "c"),
        "some executions": pages_of(
            machine.list_executions, queue="b", state=scheduled, due=lately
        ),
        "tagged executions": pages_of(machine.list_executions, tag="x", task="mail"),
        "unfinished": unfinished,
        "keys": [key_of(machine.keys.find(name, now_ms)) for name in names],
        "queues": {q: (x.jobs, x.scheduled, x.leased, x.tasks) for q, x in machine.queues.items()},
        "totals": (machine.counters, machine.backlog),
    }


@pytest.mark.parametrize("seed", range(3))
def test_packing_changes_no_result_event_or_list(seed, monkeypatch):
    monkeypatch.setattr(writer, "BYTES_PER_CHUNK", 12_000)  # so that entries come between pages
    pair = Pair(seed)
    for step in range(150):
        pair.step()
        if step % 50 == 49:
            pair.compare()
    assert all(pair.seen[name] for name in ("PackJobs", "UnpackJobs", "PackKeys", "snapshots"))
    assert pair.seen["waits"] > pair.seen["dropped waits"] > 0


def test_packing_knows_every_field_of_a_job():
    """`packed_jobs` must keep a new field, or `may_pack` must refuse the jobs that use it."""
    assert (JobRecord.__struct_fields__[-1], ExecutionRecord.__struct_fields__[-1]) == (
        "tenant",
        "identity",
    )
