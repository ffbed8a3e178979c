"""The state machine enforces named limits, whatever a leader proposes."""

import random

import pytest

from support.workflows.durable_driver import DurableDriver, identity
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.durable import (
    Activity,
    CheckpointKind,
    CheckpointStatus,
    WriteStatus,
)
from timeball.cluster.state.schema.named_limits import Allowance, LimitUse
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.schema.settings import Budget, QueueChange, RateLimit

DONE, PENDING = CheckpointStatus.DONE, CheckpointStatus.PENDING
TEN_A_SECOND = RateLimit(10, 1_000, 0)


class Limited(DurableDriver):
    def declare(self, name="api", places=0, rate=None, **rest):
        known = self.machine.limits.definitions.get(name)
        expected = known and known.declared
        return self.apply(op.DeclareLimit(name, "shop", Allowance(places, rate), expected, **rest))

    def job(self, *uses, **fields):
        return self.submit(options=Options(limits=uses), **fields)

    def starts(self, *uses) -> bool:
        return self.can_claim(self.job(*uses))

    def acquire(self, run, name, *uses, has_turn=True, **fields):
        written = self.write(
            run, name, CheckpointKind.ACQUIRE, uses=uses, has_turn=has_turn, **fields
        )
        return written.checkpoint.status

    def settle(self, run, name, *uses):
        return self.write(run, name, CheckpointKind.ACQUIRE, uses=uses, settles=True).status

    def release(self, run, *, unstarted):
        self.apply(op.Release([self.lease(run)], [run.token] if unstarted else []))

    def usage(self, key="", name="api"):
        return self.machine.limits.usage(name, key, self.now_ms)

    def reasons(self, run):
        return [one.reason for one in self.machine.limit_obstacles(run, self.now_ms)]

    def reload(self):
        self.check()
        chunks, self.machine = list(self.machine.dump()), StateMachine()
        self.machine.load(chunks)


@pytest.fixture
def log():
    driver = Limited()
    yield driver
    driver.check()


def api(cost=1, key=""):
    return LimitUse("api", key, cost)


def test_job_takes_from_all_its_limits_or_none(log):
    log.declare(rate=TEN_A_SECOND)
    log.declare("gpu", places=1)
    assert log.starts(LimitUse("gpu"))
    assert not log.starts(api(4), LimitUse("gpu"))
    log.apply(op.ConfigureQueue("paused", -1, QueueChange("paused")))
    assert not log.can_claim(log.job(api(4), queue="paused"))
    assert log.usage().used == 0


def test_each_key_has_its_own_places_in_all_queues(log):
    log.declare(places=2)
    first, other = log.job(api(key="a")), log.job(api(key="a"), queue="other")
    assert [log.can_claim(first), log.can_claim(other)] == [True, True]
    log.reload()
    assert [log.starts(api(key="a")), log.starts(api(key="b"))] == [False, True]
    log.complete(log.machine.execution(*identity(first)))
    assert log.starts(api(key="a"))


@pytest.mark.parametrize("executions", [10, 1_000])
def test_no_window_holds_more_cost_than_its_rate_across_snapshots(log, executions):
    log.declare(rate=RateLimit(executions, 1_000, 0))
    rng, started = random.Random(executions), []
    for step in range(300):
        log.now_ms += rng.choice([0, 1, 7, 90])
        run = log.job(api(rng.randint(1, executions // 3)))
        if not log.can_claim(run):
            log.apply(op.CancelJobs([run.job.id]))
        elif rng.random() < 0.2:
            log.release(run, unstarted=True)
        else:
            started.append((log.now_ms, run.job.options.limits[0].cost))
            started_ms = rng.choice([0, log.now_ms])
            log.apply(op.Succeed([op.Success(*log.lease(run), started_ms=started_ms)]))
        if step % 100 == 50:
            log.reload()
    sums = [
        sum(cost for at, cost in started if 0 <= at - from_ms < 1_000) for from_ms, _ in started
    ]
    assert 0.9 * executions <= max(sums) <= executions


def test_cost_counts_from_the_start_that_the_worker_reports(log):
    log.declare(rate=TEN_A_SECOND)
    hold = log.lease(log.job(api(10)))
    log.now_ms += 500
    log.apply(op.Succeed([op.Success(*hold, started_ms=log.now_ms)]))
    log.now_ms += 999
    assert not log.starts(api())
    log.now_ms += 1
    assert log.starts(api(10))


@pytest.mark.parametrize("burst", [0, 10])
def test_only_a_lease_that_never_started_gives_its_share_back(log, burst):
    log.declare(rate=RateLimit(10, 1_000, burst))
    run = log.job(api(6))
    log.release(run, unstarted=True)
    assert log.usage().used == 0
    log.release(run, unstarted=False)
    assert log.usage().used == 6


def test_bucket_does_not_give_back_what_has_already_drained(log):
    log.declare(rate=RateLimit(1, 1_000, 1))
    early = log.job(api())
    log.lease(early)
    log.now_ms += 1_000
    assert log.starts(api())
    log.release(early, unstarted=True)
    assert not log.starts(api())


def test_postponed_job_uses_no_start_of_its_queue_and_stays_a_resumption(log):
    run = log.submit()
    log.apply(op.ConfigureQueue(run.job.queue, -1, QueueChange(rate_limit=RateLimit(1, 9_000, 0))))
    log.suspend(run, unstarted=True)
    log.sleep(run, "nap", 0)
    log.suspend(run, "nap")
    log.suspend(run, unstarted=True)
    assert [log.can_claim(log.submit()), log.can_claim(run)] == [False, True]


def test_job_waits_for_its_declaration_and_for_a_limit_that_fits_its_cost(log):
    run = log.job(api(11))
    assert (log.can_claim(run), log.reasons(run)) == (False, ["undeclared"])
    log.declare(rate=TEN_A_SECOND)
    assert (log.can_claim(run), log.reasons(run)) == (False, ["cost_too_high"])
    log.apply(op.ConfigureLimit("api", "", rate_limit=RateLimit(11, 1_000, 0)))
    assert log.can_claim(run)


def test_changed_rate_counts_the_earlier_costs(log):
    log.declare(rate=TEN_A_SECOND)
    assert log.starts(api(8))
    for rate in (RateLimit(9, 2_000, 0), RateLimit(1, 2_000, 9)):
        log.declare(rate=rate)
        assert not log.starts(api(2))
    assert log.starts(api())


def test_deploy_keeps_what_an_operator_has_set_until_it_is_cleared(log):
    log.declare(places=1, rate=TEN_A_SECOND)
    log.apply(op.ConfigureLimit("api", "gold", max_concurrency=9))
    slower, faster = RateLimit(5, 1_000, 0), RateLimit(20, 1_000, 0)
    log.apply(op.ConfigureLimit("api", None, 2, slower))
    log.declare(places=3, rate=faster)
    assert log.usage("gold").allowance == Allowance(9, slower)
    assert log.usage("other").allowance == Allowance(2, slower)
    log.apply(op.ConfigureLimit("api", None, reset=True))
    assert log.usage("other").allowance == Allowance(3, faster)
    assert log.apply(op.DeclareLimit("api", "", Allowance(), None)) is ChangeStatus.OTHER_VERSION


@pytest.mark.parametrize("key", ["a", None])
def test_pause_and_hold_stop_one_key_or_the_whole_limit(log, key):
    log.declare()
    log.apply(op.ConfigureLimit("api", key, paused=True))
    assert [log.starts(api(key="a")), log.starts(api(key="b"))] == [False, key is not None]
    log.apply(op.ConfigureLimit("api", key, paused=False), op.HoldLimit("api", key, delay_ms=900))
    assert log.apply(op.HoldLimit("api", key, delay_ms=5)) is ChangeStatus.UNCHANGED
    log.now_ms += 899
    assert [log.starts(api(key="a")), log.starts(api(key="b"))] == [False, key is not None]
    log.now_ms += 1
    assert log.starts(api(key="a"))
    assert log.machine.limits.overrides == {}


def test_invalid_changes_and_uses_are_refused(log):
    assert log.apply(op.ConfigureLimit("api", "a", 1)) is ChangeStatus.UNKNOWN
    assert log.declare(places=-2) is ChangeStatus.INVALID
    log.declare()
    assert log.apply(op.ConfigureLimit("api", "k" * 257, 1)) is ChangeStatus.INVALID
    twice = op.NewJob("q", b"", options=Options(limits=(api(), api(2))))
    assert log.apply(op.CreateJobs("", [twice])).jobs[0].job == 0


def test_full_cluster_refuses_new_overrides_but_still_pauses_a_key(log):
    log.declare()
    log.apply(op.SetBudget(Budget(log.machine.memory.used + 900)))
    assert log.apply(op.ConfigureLimit("api", "a", 1)) is ChangeStatus.NO_MEMORY
    assert log.apply(op.ConfigureLimit("api", "a", paused=True)) is ChangeStatus.CHANGED


@pytest.mark.parametrize("level", [14, 15])
def test_overdraft_leaves_room_for_holds_pauses_and_new_limits(level):
    log = Limited(level=level)
    log.declare()
    holder, waiting = log.job(), log.job()
    log.apply(op.SetBudget(Budget(100_000)))
    assert log.write(holder, "large", value=b"x" * 200_000).status is WriteStatus.STORED
    statuses = [
        log.apply(op.HoldLimit("api", "held", delay_ms=500)),
        log.apply(op.ConfigureLimit("api", "paused", paused=True)),
        log.declare("new"),
        log.apply(op.SetPaused(*identity(waiting), True)).status,
    ]
    changed, refused = ChangeStatus.CHANGED, [ChangeStatus.NO_MEMORY] * 4
    accepted = [changed, changed, ChangeStatus.CREATED, changed]
    assert statuses == (refused if level == 14 else accepted)
    log.check()


def test_holds_exceed_a_full_budget_by_a_sixteenth_at_most(log):
    log.declare()
    log.submit(payload=b"x" * 100_000)
    budget = log.machine.memory.used
    log.apply(op.SetBudget(Budget(budget)))
    statuses = [log.apply(op.HoldLimit("api", str(key), delay_ms=60_000)) for key in range(30)]
    assert (statuses[0], statuses[-1]) == (ChangeStatus.CHANGED, ChangeStatus.NO_MEMORY)
    assert log.machine.memory.used <= budget + budget // 16


def test_idle_keys_take_no_memory(log):
    log.declare(places=1, rate=TEN_A_SECOND)
    size = log.machine.limits.size
    for key in "abc":
        log.complete(log.job(api(key=key)))
    log.apply(op.HoldLimit("api", "held", delay_ms=2_000))
    log.now_ms += 1_010
    log.apply()
    assert log.machine.limits.active_keys("api") == ["held"]
    log.now_ms += 990
    log.apply()
    assert (log.machine.limits.active_keys("api"), log.machine.limits.size) == ([], size)


def test_keys_are_forgotten_within_an_hour_of_a_shortened_period(log):
    log.declare(rate=RateLimit(1, 86_400_000, 0))
    log.complete(log.job(api(key="a")))
    log.now_ms += 3_600_000
    log.apply()
    log.reload()
    assert not log.starts(api(key="a"))
    log.declare(rate=TEN_A_SECOND)
    log.now_ms += 3_600_000
    log.apply()
    assert log.machine.limits.active_keys("api") == []


def test_keys_count_only_their_share_of_a_budget_that_has_shrunk(log):
    log.declare()
    log.apply(*[op.HoldLimit("api", str(key), delay_ms=60_000) for key in range(500)])
    log.apply(op.SetBudget(Budget(100_000)))
    assert log.machine.memory.free > 40_000


def test_snapshot_in_progress_does_not_see_later_costs(log):
    log.declare(rate=TEN_A_SECOND)
    log.starts(api())
    digest, dump = log.machine.digest(), log.machine.dump()
    log.starts(api(5))
    twin = StateMachine()
    twin.load(dump)
    assert twin.digest() == digest


def test_time_repair_lets_windows_and_holds_run_out(log):
    log.declare(rate=TEN_A_SECOND)
    present_ms = log.now_ms
    log.now_ms += 86_400_000
    log.complete(log.job(api(10)))
    log.apply(op.HoldLimit("api", None, delay_ms=500))
    log.now_ms = present_ms
    log.apply(op.RewindLogTime(present_ms))
    assert log.usage().held_until_ms == present_ms + 500
    log.now_ms += 999
    assert not log.starts(api())
    log.now_ms += 1
    assert log.starts(api(10))


def test_resumption_needs_its_place_again_but_pays_nothing(log):
    log.declare(places=1, rate=TEN_A_SECOND)
    run, other = log.job(api(9)), log.job(api())
    log.sleep(run, "nap", 0)
    log.suspend(run, "nap")
    assert [log.can_claim(other), log.can_claim(run)] == [True, False]
    log.complete(other)
    assert log.can_claim(run)


def test_idle_lease_leaves_its_place_and_returns_before_any_claim(log):
    log.declare(places=1)
    run, other = log.job(api()), log.job(api())
    log.receive(run, "wait")
    log.write(run, "$", activity=Activity.IDLE)
    assert log.can_claim(other)
    assert log.write(run, "$", activity=Activity.RETURNING).activity is Activity.RETURNING
    log.check()
    log.complete(other)
    assert not log.starts(api())
    assert log.write(run, "$", activity=Activity.RETURNING).activity is Activity.ACTIVE


def test_changed_job_frees_the_place_that_its_lease_took(log):
    log.declare(places=1)
    run = log.job(api(key="a"))
    log.lease(run)
    run.job.options = Options(limits=(api(key="b"),))  # as an edit of a schedule does
    log.complete(run)
    assert log.starts(api(key="a"))


def test_acquire_pays_once_and_only_in_its_turn(log):
    log.declare(rate=TEN_A_SECOND)
    run = log.submit()
    assert log.acquire(run, "q", api(4), has_turn=False) is PENDING
    assert [log.acquire(run, "q", api(4)) for _ in range(2)] == [DONE, DONE]
    log.fail(run, final=False)
    assert (log.acquire(run, "q", api(4)), log.usage().used) == (DONE, 4)
    assert [log.acquire(run, "q", api(4), renews=True) for _ in range(2)] == [DONE, DONE]
    assert (log.acquire(run, "more", api(3)), log.usage().used) == (PENDING, 8)


def test_claim_of_a_suspended_execution_is_admitted_with_its_acquire(log):
    log.declare(rate=TEN_A_SECOND)
    run = log.job(api(7))
    log.acquire(run, "q", api(4))
    log.suspend(run, "q")
    log.check()
    assert (log.can_claim(run), log.reasons(run)) == (False, ["rate_limit"])
    log.now_ms += 1_010
    assert log.can_claim(run)
    assert (run.table.checkpoints["q"].status, log.usage().used) == (DONE, 4)
    log.release(run, unstarted=True)
    assert (run.table.checkpoints["q"].status, log.usage().used) == (PENDING, 0)


def test_deadline_resumes_an_execution_without_its_acquire(log):
    run = log.submit()
    log.acquire(run, "q", api())
    log.sleep(run, "timeout", 500)
    log.suspend(run, "q", "timeout")
    assert not log.can_claim(run)
    log.now_ms += 500
    assert log.can_claim(run)
    assert [one.status for one in run.table.checkpoints.values()] == [PENDING, DONE]


@pytest.mark.parametrize("real", [1, 25])
def test_only_the_first_settlement_corrects_the_cost(log, real):
    log.declare(rate=TEN_A_SECOND)
    run = log.submit()
    log.acquire(run, "q", api(6))
    assert log.settle(run, "q", api(key="other")) is WriteStatus.INVALID
    assert log.settle(run, "q", api(real)) is WriteStatus.STORED
    assert log.settle(run, "q", api(3)) is WriteStatus.DUPLICATE
    assert log.usage().used == real


def test_acquired_place_is_needed_by_every_lease_until_it_is_settled(log):
    log.declare(places=1)
    run, other = log.submit(), log.job(api())
    assert [log.acquire(run, name, api()) for name in "ab"] == [DONE, DONE]
    assert not log.can_claim(other)
    log.fail(run, final=False)
    assert [log.can_claim(other), log.can_claim(run)] == [True, False]
    log.complete(other)
    log.settle(run, "a")
    assert log.usage().leased == 1
    log.settle(run, "b")
    assert log.usage().leased == 0
