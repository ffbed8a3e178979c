"""Random workflows against a model that has no agenda, counters or budget."""

import random
from dataclasses import dataclass, field

import pytest

from support.workflows.state_driver import WHENS, Driver, steps
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.workflows import ACTIVE, WAITING, WorkflowState
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema import workflows
from timeball.cluster.state.schema.definitions import KeyRule, Options, RetryPolicy
from timeball.cluster.state.schema.settings import QueueChange
from timeball.cluster.state.snapshot import writer

OPEN = ("waiting", "scheduled")


@dataclass(eq=False)
class Step:
    name: str
    parents: list[Step]
    when: str
    state: str = "waiting"
    failed: bool = False
    added: list[Step] = field(default_factory=list)

    def family(self):
        return [self, *(one for added in self.added for one in added.family())]

    def is_open(self):
        return any(one.state in OPEN for one in self.family())

    def has_failed(self):
        return any(one.failed for one in self.family())


def model_steps(lines, prefix=""):
    made = {}
    for line in lines:
        name, *after, when = line.split()
        made[name] = Step(prefix + name, [made[one] for one in after], when)
    return list(made.values())


class Model:
    def __init__(self, lines):
        self.roots = model_steps(lines)
        self.cancelled = self.forced = False

    def steps(self):
        return [one for root in self.roots for one in root.family()]

    def state(self):
        if any(root.is_open() for root in self.roots):
            return "running"
        if not any(root.has_failed() for root in self.roots):
            return "succeeded"
        return "cancelled" if self.cancelled else "failed"

    def settle(self):
        for step in self.steps():  # parents come first
            stops = self.forced or (self.cancelled and step.when == "success")
            if step.state == "scheduled" and stops:
                step.state, step.failed = "cancelled", True
            if step.state != "waiting" or any(parent.is_open() for parent in step.parents):
                continue
            failure = any(parent.has_failed() for parent in step.parents)
            skipped = any(parent.state == "skipped" for parent in step.parents)
            if not failure and (step.when == "failure" or (step.when == "success" and skipped)):
                step.state = "skipped"
            elif stops:
                step.state, step.failed = "cancelled", True
            elif failure and step.when == "success":
                step.state, step.failed = "skipped", True
            else:
                step.state = "scheduled"

    def retry(self, among=None):
        self.cancelled = self.forced = False
        for step in self.roots if among is None else among:
            if step.failed or any(parent.is_open() for parent in step.parents):
                step.state, step.failed, step.added = "waiting", False, []
            else:
                self.retry(step.added)


def random_lines(rng, most):
    lines = []
    for place in range(rng.randint(1, most)):
        after = [f"s{one}" for one in rng.sample(range(place), min(place, rng.randrange(4)))]
        when = rng.choice(("success", "success", *WHENS)) if after else "success"
        lines.append(" ".join([f"s{place}", *after, when]))
    return lines


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    """Interrupt every task and every snapshot as often as possible."""
    monkeypatch.setattr(workflows, "WORK_PER_ENTRY", 7)
    monkeypatch.setattr(workflows, "WORK_PER_TOUCHED", 0)
    monkeypatch.setattr(writer, "RECORDS_PER_CHUNK", 3)


@pytest.mark.parametrize("seed", range(40))
def test_workflow_states_match_the_reference_model(seed):
    rng = random.Random(seed)
    driver, lines = Driver(keep_finished=rng.choice([1, 99]), keep_dead=1), random_lines(rng, 10)
    driver.create(*lines)
    model = Model(lines)
    for _ in range(60):
        if rng.random() < 0.1:
            driver.reload()
        driver.drain()
        model.settle()
        assert driver.states() == {step.name: step.state for step in model.steps()}
        assert driver.state == model.state()
        if model.state() == "succeeded":
            break
        roll = rng.random()
        if model.state() != "running":
            driver.retry()
            model.retry()
        elif roll < 0.08:
            driver.cancel(force := rng.random() < 0.4)
            model.cancelled, model.forced = True, model.forced or force
        else:
            step = rng.choice([step for step in model.steps() if step.state == "scheduled"])
            finish(driver, step, roll, rng)


def finish(driver, step, roll, rng):
    if roll < 0.25:
        driver.kill(step.name)
        step.state, step.failed = "dead", True
    elif roll < 0.3:
        driver.apply(op.CancelJobs([driver.execution(step.name).job.id]))
        step.state, step.failed = "cancelled", True
    elif roll < 0.5:
        lines = random_lines(rng, 3)
        driver.add(step.name, *lines)
        step.state, step.added = "succeeded", model_steps(lines, f"{step.name}/")
    else:
        driver.succeed(step.name)
        step.state = "succeeded"


def random_job(rng):
    return {
        "queue": rng.choice("qr"),
        "retry": RetryPolicy(rng.randint(1, 2), 0),
        "delay_ms": rng.choice([0, 0, 500]),
        "options": rng.choice([None, None, Options(expires_after_ms=900), Options(expires_ms=5)]),
    }


def random_part(rng, driver):
    lines = random_lines(rng, 5)
    definitions = steps(*lines, **{line.split()[0]: random_job(rng) for line in lines})
    draft = rng.choice([0, 0, *driver.machine.workflows.drafts])
    start = len(driver.machine.workflows.graphs[draft].steps) if draft else 0
    renamed = [
        workflows.StepDefinition(f"{one.name}-{start}", one.job, one.after, one.when)
        for one in definitions
    ]
    return workflows.GraphPart(renamed, draft, start)


def random_operation(rng, driver, holds):
    machine = driver.machine
    scheduled = [one for _, items in machine.pending.upto(2**50) for one in items]
    some = rng.sample(scheduled, min(len(scheduled), 3))
    named = [(one.job.id, one.nominal_ms) for one in some]
    hold, workflow = rng.choice(holds[-5:]), rng.choice([1, *machine.workflows.by_id])
    rule = rng.choice([None, KeyRule(until_ended=True), KeyRule(reject=True)])
    key, fingerprint = rng.choice("abcdef"), rng.choice([b"1", b"1", b"2"])
    keyed = op.NewJob("q", b"", idempotency_key=key, fingerprint=fingerprint, key_rule=rule)
    follow_up = op.SucceedWithFollowUps(
        op.Success(*hold), [keyed] * rng.randrange(3), rng.choice([None, random_part(rng, driver)])
    )
    return rng.choice(
        [
            *[op.Claim("w", "", 1_000, named)] * 4,
            *[op.Succeed([op.Success(*hold, b"result")])] * 3,
            *[follow_up] * 2,
            op.Fail([op.Failure(*hold, "Boom")]),
            op.Expire([(*hold, False)]),
            op.Release([hold]),
            op.CreateWorkflow(random_part(rng, driver), "", rng.choice(["", key])),
            op.UploadGraph(random_part(rng, driver)),
            op.CancelWorkflow(workflow, rng.random() < 0.3),
            *[op.RetryWorkflow(workflow)] * 2,
            op.CancelJobs([hold[0]]),
            op.SkipExpired(named),
            op.Replay([hold]),
            op.PurgeDead([hold]),
            op.UpdateJob(named[0][0] if named else 1, 0, op.Change(delay_ms=10)),
            op.ConfigureQueue("r", -1, QueueChange(rng.choice(["active", "active", "draining"]))),
        ]
    )


def check_order(machine):
    for workflow in machine.workflows.by_id.values():
        for subgraph in workflow.subgraphs.values():
            for step, state in zip(subgraph.graph.steps, subgraph.states, strict=True):
                if state == ACTIVE:
                    assert all(subgraph.states[one] not in (WAITING, ACTIVE) for one in step.after)


@pytest.mark.parametrize("seed", range(8))
def test_randomly_interleaved_workflow_operations_keep_invariants_and_terminate(seed):
    """Operations arrive while tasks are unfinished and a snapshot is being read."""
    rng = random.Random(seed)
    driver = Driver(keep_finished=3, keep_dead=3, max_pending=40, idempotency_keys_held=2)
    holds = [(1, 1, 1)]
    dump, chunks, expected = driver.machine.dump(), [], driver.machine.digest()
    for _ in range(300):
        driver.now_ms += rng.choice([0, 1, 400])
        driver.apply(*[random_operation(rng, driver, holds) for _ in range(rng.randint(1, 3))])
        leased = driver.machine.leased.values()
        holds += [(one.job.id, one.nominal_ms, one.token) for one in leased]
        check_order(driver.machine)
        chunks += (read := [chunk for _, chunk in zip(range(6), dump, strict=False)])
        if not read:
            twin = StateMachine()
            twin.load(chunks)
            assert twin.digest() == expected
            driver.reload()
            dump, chunks, expected = driver.machine.dump(), [], driver.machine.digest()
    dump.close()
    index = driver.machine.workflows
    assert index.totals[WorkflowState.RUNNING] > 3
    while index.running:
        driver.now_ms += 1_000
        driver.drain()
        unfinished = [one for _, items in driver.machine.pending.upto(2**50) for one in items]
        leased = list(driver.machine.leased.values())
        assert unfinished or leased or not index.running, "a workflow is stuck"
        driver.apply(op.Succeed([op.Success(e.job.id, e.nominal_ms, e.token) for e in leased]))
        named = [(one.job.id, one.nominal_ms) for one in unfinished]
        driver.apply(op.SkipExpired(named), op.Claim("w", "", 1_000, named))
    driver.now_ms += workflows.DRAFT_KEPT_MS
    driver.configure(keep_finished=0, keep_dead=0)
    while index.drafts:
        driver.apply()
    driver.drain()
    assert not any([index.by_id, index.graphs, index.steps_by_job, index.held, index.views])
