"""The simulator draws every option of a job, and causes every operation of the log.

If you add one and a test here fails, add it to the workload in `tests/support/sim/mixed/`.
"""

import random
from itertools import combinations

import pytest
from msgspec.structs import replace

from support.sim.faults import LEAP
from support.sim.limits import DEFAULTS, Limits
from support.sim.mixed import workload
from support.sim.mixed.actions import ACTIONS, SUBMITS
from support.sim.mixed.draws import draw_mix
from support.sim.mixed.programs import STEPS
from support.sim.plans import Plan, plan
from support.sim.run import simulate
from timeball.client.messages import NewJob
from timeball.cluster.state.schema.operations import Operation

MAX_SEEDS = 60
FORBIDDEN_PAIRS = {
    ("debounce", "expires_after_ms"),
    ("debounce", "expires_at"),
    ("debounce", "schedule"),
}
OF_OTHER_FEATURES = {
    "cluster_pause": {"SetClusterPaused", "SetTenantPaused"},
    "deploys": {"Decline", "FollowTasks"},
    "durable": {"RewindLogTime"},
    "named_limits": {"CreateApiKey", "RecordKeyUse", "RevokeApiKey", "DeleteLimit", "Scoped"},
    "notifications": {
        *("PutNotificationRule", "DeleteNotificationRule", "SendTestNotification", "Notify"),
    },
    "administrator": {"DeclareQueue", "ConfirmBackup"},
    "erase": {"Erase", "Compact", "ExpireHistory"},
    "outbox": {"SendRow", "ReleaseRows"},
    "real_worker": {"StageLetter", "UploadGraph"},
    "store": {"UseStores", "ResetStores"},
    "workflows": {"ContinueWorkflows"},
    "packing": {"PackJobs", "UnpackJobs", "PackKeys", "SweepKeys"},
    "jobs": {"EarlyClaim", "SetBudget"},
}
"""The operations that the mixed workload need not cause, by the feature that does."""
OF_FULL_ARCHIVES = {"WithFullArchive"}
"""No run fills an archive. `test_shared_resources` does."""


def operations_below(base: type[Operation]) -> set[str]:
    below = [each for each in base.__subclasses__() if each.__module__ == Operation.__module__]
    return set().union(*map(operations_below, below)) or {base.__name__}


def short_plan(seed: int, feature: str) -> Plan:
    """A repair of time needs a fault, and a backlog several nodes. The rest runs on one."""
    if feature == "durable":
        return plan(seed, [LEAP], [feature], DEFAULTS)
    if feature == "packing":
        return replace(plan(seed, (), ["jobs"], DEFAULTS), faults=[], packs=True)
    limits = Limits(max_state_bytes=50_000_000 * (feature == "jobs"), small_entries=True)
    features = [feature, *["archive"] * (seed % 2), *["workflows"] * (feature == "notifications")]
    drawn = replace(plan(seed, (), features, limits), nodes=1, skews_ms=[0], faults=[])
    return replace(drawn, length_ms=15_000, huge_values=True, bytes_per_s=12_500_000)


def test_every_option_of_a_job_is_drawn_with_every_other():
    rng, drawn = random.Random(0), set()
    for _ in range(2_000):
        drawn.update(combinations(sorted(draw_mix(rng, (), (), ()).job_options(rng)), 2))
    options = sorted({*NewJob.__struct_fields__} - {"payload", "task", "derived"})
    assert {*combinations(options, 2)} - drawn == FORBIDDEN_PAIRS


@pytest.mark.timeout(300)
@pytest.mark.parametrize("feature", ["mixed", *OF_OTHER_FEATURES])
def test_every_operation_reaches_the_log(feature: str, monkeypatch: pytest.MonkeyPatch):
    def even_mix(rng, *tables):
        """Without weights, and with more actions than jobs, it takes fewer seeds."""
        even = {"steps": [*STEPS], "submits": [*SUBMITS], "actions": [*ACTIONS]}
        return draw_mix(rng, *tables)._replace(**even, pause_s=0.3)

    monkeypatch.setattr(workload, "draw_mix", even_mix)
    monkeypatch.setattr(workload, "MAX_UNFINISHED", 8)
    of_mixed = operations_below(Operation).difference(OF_FULL_ARCHIVES, *OF_OTHER_FEATURES.values())
    of_mixed |= {f"step {name}" for name in STEPS} | {f"action {name}" for name in ACTIONS}
    missing = OF_OTHER_FEATURES.get(feature, of_mixed)
    for seed in range(MAX_SEEDS):
        run = simulate(short_plan(seed, feature))
        assert run.violations == [], seed
        if not (missing := missing - {*run.operations, *run.mixed}):
            break
    assert not missing
