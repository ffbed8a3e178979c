"""An answer stays with its question when a live list or a deploy shifts the receives."""

import asyncio
import os
from random import Random

import pytest

from timeball.client import CheckpointMismatch, current_execution, task
from timeball.client.definitions.code_digest import LoadedCode
from timeball.client.durable.replay import sequencer
from timeball.testing import RecordingCluster

CODES = ["same", "deployed", "no digest"]


@pytest.fixture
def cluster():
    with RecordingCluster(raise_errors=False) as cluster:
        yield cluster


@pytest.fixture
def use_digest(monkeypatch):
    return lambda digest: monkeypatch.setattr(LoadedCode, "digest", digest)


def send(cluster, job, name, value=None):
    job.send_message(name, value)
    cluster.run_due()
    return job.state()


@task
def mail(row: str) -> None:
    pass


class Refunds:
    """Asks about each row of a live list, and records the answer on which it acts."""

    def __init__(self, cluster, rows, *traits):
        self.rows, self.asked, self.acted, self._traits = list(rows), [], {}, traits

        async def refunds():
            run = current_execution()
            if "start" in traits:
                await run.receive("start")
            beside = [asyncio.create_task(run.receive("stop")) for x in traits if x == "beside"]
            for row in list(self.rows):
                await self._ask(run, row)
                answer = await run.receive(self.message(row))
                await run.checkpoint(f"act {row}", self._act, row, answer)
            for each in beside:
                each.cancel()
                await asyncio.wait([each])

        self.job = task(refunds).enqueue()
        send(cluster, self.job, "start")

    def message(self, row):
        return f"approval {row}" if "named" in self._traits else "approval"

    async def _ask(self, run, row):
        if "enqueue" in self._traits:
            await mail.aenqueue(row)
        elif "gather" in self._traits:
            await asyncio.gather(run.checkpoint(f"ask {row}", self.asked.append, row))
        elif not ("silent" in self._traits or ("once" in self._traits and row in self.asked)):
            await run.checkpoint(f"ask {row}", self.asked.append, row)
        if "notify" in self._traits:
            await run.checkpoint("notify", int)

    def _act(self, row, answer):
        self.acted[row] = answer
        if "shrinks" in self._traits:
            self.rows.remove(row)


@pytest.mark.parametrize("code", CODES)
@pytest.mark.parametrize("trait", ["", "start", "beside", "notify", "gather", "once", "enqueue"])
def test_a_rejected_refund_is_not_paid(cluster, use_digest, trait, code):
    use_digest("" if code == "no digest" else "old")
    refunds = Refunds(cluster, "AB", "shrinks", trait)
    assert send(cluster, refunds.job, "approval", True) == "suspended"
    use_digest("old" if code == "same" else "new")
    send(cluster, refunds.job, "approval", False)
    cluster.run_until_idle()
    assert (refunds.job.state(), refunds.acted) == ("dead", {"A": True})
    assert {type(each) for each in cluster.errors} == {CheckpointMismatch}


def test_a_rejected_refund_is_not_paid_by_a_task_without_checkpoints(cluster):
    @task
    async def refunds():
        for row in list(unpaid):
            await mail.aenqueue(row)
            if await current_execution().receive("approval"):
                unpaid.remove(row)

    unpaid = ["A", "B"]
    send(cluster, job := refunds.enqueue(), "approval", True)
    assert (send(cluster, job, "approval", False), unpaid) == ("retry", ["B"])


@pytest.mark.parametrize("second", [False, True])
@pytest.mark.parametrize("how", ["step", "enqueue", "mail and enqueue"])
def test_the_action_on_an_answer_does_not_move_to_another_row(cluster, how, second):
    @task
    def pay(row: str) -> None:
        unpaid.remove(row)

    @task
    def refunds():
        run = current_execution().sync
        for row in unpaid:
            if "mail" in how:
                mail.enqueue(row)
            if not run.receive("approval"):
                continue
            if how == "step":
                run.checkpoint(f"pay {row}", unpaid.remove, row)
            else:
                pay.enqueue(row)

    unpaid = ["alice", "bob", "carol"]
    send(cluster, job := refunds.enqueue(), "approval", True)
    assert (send(cluster, job, "approval", second), unpaid) == ("retry", ["bob", "carol"])


@pytest.mark.parametrize("answers", [(True, True), (False, True, True)])
@pytest.mark.parametrize("reports", [False, True])
def test_an_approved_row_is_not_skipped_for_the_stored_step_of_another(cluster, answers, reports):
    @task
    def refunds():
        run = current_execution().sync
        for row in list(unpaid):
            if run.receive("approval"):
                run.checkpoint("pay", pay, row)
        if reports:
            run.checkpoint("report", int)

    def pay(row):
        unpaid.remove(row)

    unpaid, job = list(range(len(answers))), refunds.enqueue()
    assert [send(cluster, job, "approval", each) for each in answers][-1] == "retry"
    assert {type(each) for each in cluster.errors} == {CheckpointMismatch}


def test_a_step_with_live_arguments_between_two_approvals_is_no_loop(cluster):
    @task
    def refund():
        run = current_execution().sync
        run.receive("approval")
        run.checkpoint("notify", str, amount)
        if amount > 100:
            run.receive("approval")

    job = refund.enqueue()
    for amount in 200, 50:
        send(cluster, job, "approval", amount)
    assert job.state() == "succeeded", cluster.errors


@pytest.mark.parametrize("how", ["step", "enqueue"])
def test_a_loop_that_has_acted_on_its_event_may_end_with_live_data(cluster, how):
    @task
    def order():
        def act(what):
            return run.checkpoint(what, int) if how == "step" else mail.enqueue(what)

        run = current_execution().sync
        while True:
            act(f"send receipt {run.receive('payment')}")
            if paid == 30:
                break
        act("send parcel")

    job = order.enqueue()
    for paid in 10, 20, 30:
        send(cluster, job, "payment", paid)
    assert job.state() == "succeeded", cluster.errors


def test_a_question_may_be_mailed_with_another_token_in_each_run(cluster):
    @task
    async def confirm():
        for _ in range(2):
            await mail.aenqueue(next(tokens))
            await current_execution().receive("approval")

    tokens = iter("abcdefgh")
    send(cluster, job := confirm.enqueue(), "approval", True)
    assert send(cluster, job, "approval", True) == "succeeded"


@pytest.mark.parametrize("trait", ["", "silent", "notify", "beside"])
def test_items_whose_messages_have_their_names_may_come_and_go(cluster, trait):
    refunds = Refunds(cluster, "AB", "shrinks", "named", trait)
    send(cluster, refunds.job, "approval A", "A")
    refunds.rows.insert(0, "C")
    for row in "BC":
        send(cluster, refunds.job, f"approval {row}", row)
    assert (refunds.job.state(), refunds.acted) == ("succeeded", {x: x for x in "ABC"})


@pytest.mark.parametrize("has_steps", [True, False])
def test_a_removed_approval_does_not_overrule_the_next_one(cluster, use_digest, has_steps):
    @task
    async def refund():
        run = current_execution()
        if not is_deployed:
            if has_steps:
                await run.checkpoint("ask manager", int)
            await run.receive("approval")
        if has_steps:
            await run.checkpoint("ask finance", int)
        if await run.receive("approval"):
            await run.checkpoint("pay", paid.append, 1)

    is_deployed, paid = False, []
    use_digest("")
    send(cluster, job := refund.enqueue(), "approval", True)
    is_deployed = True
    use_digest("new")
    assert (send(cluster, job, "approval", False), paid) == ("retry", [])
    is_deployed = False
    cluster.run_until_idle()
    assert (job.state(), paid) == ("succeeded", [])


@pytest.mark.parametrize(
    ("step", "code"),
    [*((x, y) for x in ("before", "after") for y in ("same", "no digest")), ("none", "deployed")],
)
def test_a_loop_over_events_may_end_with_live_data(cluster, use_digest, step, code):
    @task
    async def order():
        run = current_execution()
        for number in range(9):
            if step == "before":
                await run.checkpoint(f"remind {number}", int)
            await run.receive("payment")
            if paid == 30:
                break
            if step == "after":
                await run.checkpoint(f"thank {number}", int)
        await run.checkpoint("ship", int)

    use_digest("" if code == "no digest" else "old")
    job = order.enqueue()
    for paid in 10, 20:
        send(cluster, job, "payment", paid)
    use_digest("old" if code == "same" else "new")
    paid = 30
    assert send(cluster, job, "payment", paid) == "succeeded", cluster.errors


@pytest.mark.slow
def test_no_answer_goes_to_another_question_whatever_the_list_and_the_code_do(
    use_digest, monkeypatch
):
    monkeypatch.setattr(sequencer, "MAX_REPLAY_WAIT_S", 0.02)  # it passes in real time
    states = set()
    for seed in range(int(os.environ.get("TIMEBALL_APPROVAL_SEEDS", "60"))):
        with RecordingCluster(raise_errors=False) as cluster:
            refunds, is_steady = _draw_approvals(cluster, use_digest, Random(seed))
            assert all(row == answer for row, answer in refunds.acted.items()), seed
            assert len(set(refunds.asked)) == len(refunds.asked), seed
            assert {type(each) for each in cluster.errors} <= {CheckpointMismatch}, seed
            states.add(state := refunds.job.state())
            assert state == "succeeded" or not is_steady, seed
    assert states >= {"succeeded", "dead"}


def _draw_approvals(cluster, use_digest, rng):
    """Answer each question with its row. Also return whether the list has only grown at its end."""
    traits = [x for x in ("shrinks", "start", "notify", "gather", "beside") if rng.random() < 0.3]
    use_digest(rng.choice(["", "old"]))
    refunds = Refunds(cluster, "ABCD"[: rng.randint(1, 4)], *traits)
    rows, is_steady = refunds.rows, "shrinks" not in traits
    for number, row in enumerate(refunds.asked):
        if refunds.job.state() != "suspended":
            break
        before = list(rows)
        if rows and rng.random() < 0.2:
            rows.remove(rng.choice(rows))
        if rng.random() < 0.2:
            rows.insert(rng.randint(0, len(rows)), f"new {number}")
        if rng.random() < 0.1:
            rng.shuffle(rows)
        if rng.random() < 0.2:
            use_digest(f"deploy-{number}")
        is_steady &= rows[: len(before)] == before
        send(cluster, refunds.job, "approval", row)
    cluster.run_until_idle()
    return refunds, is_steady
