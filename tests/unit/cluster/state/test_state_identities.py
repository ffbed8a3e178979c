"""An execution's idempotency key differs between clusters, and never changes."""

import random

import pytest

from support.backups import backup_of, restored
from support.workflows.state_driver import Driver
from timeball.client.testing import VirtualCluster
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import Every, RetryPolicy, Timetable
from timeball.cluster.state.schema.feature_levels import IDENTITIES
from timeball.cluster.state.schema.settings import ClusterSettings

HOUR_MS = 3_600_000


def lead(driver, identity):
    driver.apply(op.Lead("a", ClusterSettings(), identity))


def founded(identity):
    driver = Driver()
    lead(driver, identity)
    return driver


def restore(driver, backup, identity):
    driver.machine = restored(backup)
    lead(driver, identity)


def create(driver, **fields):
    job = op.NewJob("q", b"\xc0", retry=RetryPolicy(1), **fields)
    (created,) = driver.apply(op.CreateJobs("", [job])).jobs
    return created.job, created.nominal_ms


def hourly(driver):
    timetable = Timetable((Every(HOUR_MS, driver.now_ms),), overlap="allow")
    return create(driver, timetable=timetable, first_ms=driver.now_ms + HOUR_MS)


def trigger(driver, job):
    return job, driver.apply(op.TriggerJob(job)).nominal_ms


def key(driver, hold):
    execution = driver.machine.execution(*hold)
    return driver.machine.identities.key_of(execution, "{}-{}".format(*hold))


def test_executions_from_before_the_upgrade_keep_their_id_as_their_key():
    driver = Driver(level=IDENTITIES - 1)
    lead(driver, "ignored below its level")
    old = [create(driver), hourly(driver)]
    driver.apply(op.RaiseLevel(IDENTITIES - 1, IDENTITIES, "0123456789abcdef"))
    assert [key(driver, hold) for hold in old] == [f"{job}-{at_ms}" for job, at_ms in old]
    for job, at_ms in (create(driver), trigger(driver, old[1][0])):
        assert key(driver, (job, at_ms)) == f"{job}-{at_ms}-0123456789"


def test_new_leader_of_the_same_cluster_adds_no_identity():
    driver = founded("one")
    lead(driver, "one")
    assert len(driver.machine.identities.all) == 1


def test_restored_cluster_gives_a_missed_time_the_key_that_the_lost_cluster_used():
    driver = founded("lost")
    job, first_ms = hourly(driver)
    backup = backup_of(driver.machine)
    missed = job, first_ms + HOUR_MS
    driver.now_ms += 3 * HOUR_MS
    backfill = op.BackfillJob(job, 1, [missed[1]])
    driver.apply(backfill)
    used = key(driver, missed)
    restore(driver, backup, "new")
    driver.apply(backfill)
    assert key(driver, missed) == used
    assert key(driver, trigger(driver, job)).endswith("-new")


def test_two_restores_of_one_backup_share_ids_but_no_new_key():
    driver = founded("lost")
    job, _ = hourly(driver)
    backup = backup_of(driver.machine)
    holds = []
    keys = set()
    for identity in ("first", "second"):
        restore(driver, backup, identity)
        holds.append([create(driver), trigger(driver, job)])
        keys |= {key(driver, hold) for hold in holds[-1]}
    assert holds[0] == holds[1]
    assert len(keys) == 4


async def test_every_test_cluster_gives_out_the_same_keys():
    keys = set()
    for _ in range(2):
        async with VirtualCluster() as cluster:
            await cluster.client().create(payload=1)
            claimed = await cluster.client().claim(worker="w", queue="default", wait_ms=1_000)
            keys.add(claimed.executions[0].idempotency_key)
    assert len(keys) == 1


@pytest.mark.parametrize("seed", range(10))
def test_no_key_changes_through_restores_replays_and_repairs_of_time(seed):
    rng = random.Random(seed)
    driver = founded("0")
    identity = "0"
    schedules = [hourly(driver)[0]]
    expected = {}
    for step in range(1, 120):
        driver.now_ms += 1
        created = None
        match rng.choice(["job", "schedule", "run", "run", "replay", "restore", "repair"]):
            case "job":
                created = create(driver)
            case "schedule":
                created = hourly(driver)
                schedules.append(created[0])
            case "run":
                created = trigger(driver, rng.choice(schedules))
            case "replay" if expected:
                hold = rng.choice(list(expected))
                (token,) = driver.apply(op.Claim("w", "", 1_000, [hold]))
                driver.apply(op.Fail([op.Failure(*hold, token)]))
                driver.apply(op.Replay([(*hold, 0)]))
            case "restore":
                identity = str(step)
                driver.now_ms += rng.choice([0, 1_000])
                restore(driver, backup_of(driver.machine), identity)
            case "repair":
                driver.now_ms -= 500
                driver.apply(op.RewindLogTime(driver.now_ms))
        if created is not None:
            expected.setdefault(created, "{}-{}-{}".format(*created, identity))
        # A repair of time may withdraw a run that has not started.
        expected = {hold: one for hold, one in expected.items() if driver.machine.execution(*hold)}
        assert {hold: key(driver, hold) for hold in expected} == expected
    assert len(expected) > 20
