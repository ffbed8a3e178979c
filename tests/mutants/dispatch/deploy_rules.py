"""Declined jobs, and runs that are pinned to a version."""

from mutants.mutant import Mutant

DECLINES = "cluster/dispatch/declines.py::Declines"
PINS = "cluster/state/apply/durable/pins.py"
DECLINED_ONCE = "test_job_with_a_new_argument_is_declined_once_and_runs_on_new_code"
STAYS = "test_run_and_its_children_stay_while_new_work_goes_to_the_new_version"

RULES = (
    Mutant(
        "misfit-is-not-declined",
        "A worker declines a job whose arguments do not fit.",
        "client/tasks/routing.py::TaskRoute.decline",
        "if not (misfit and fit.wait_ms):",
        "if True:",
        [DECLINED_ONCE],
    ),
    Mutant(
        "declined-job-returns-to-its-code",
        "Code that has declined a job does not get it again.",
        f"{DECLINES}.offer",
        " if other != code",
        "",
        [DECLINED_ONCE],
        hangs=True,
    ),
    Mutant(
        "declined-job-waits-for-ever",
        "A job that no code understands fails after its wait.",
        f"{DECLINES}.add",
        "if known.timer is None and not self._has_other_worker(cause):",
        "if False:",
        ["test_job_that_no_code_understands_dies_after_its_wait"],
        hangs=True,
    ),
    Mutant(
        "busy-worker-counts-as-none",
        "A declined job does not fail while a worker with other code is only busy.",
        f"{DECLINES}._has_other_worker",
        "return any(",
        "return False and any(",
        ["test_job_outwaits_its_limit_while_new_code_is_busy"],
    ),
    Mutant(
        "waiting-claims-miss-a-decline",
        "Claims that already wait can get a declined job.",
        "cluster/dispatch/dispatcher.py::Dispatcher.decline",
        "if not is_known:",
        "if False:",
        ["test_waiting_claim_of_new_code_gets_a_declined_job_at_once"],
    ),
    Mutant(
        "decline-restarts-the-wait",
        "A job's wait counts from its first decline, also under a new leader.",
        "cluster/state/apply/declines.py::_decline",
        "declined_since_ms(execution) or ",
        "",
        ["test_job_is_due_from_its_first_decline"],
    ),
    Mutant(
        "first-lease-pins-nothing",
        "A run stays on the version that began it.",
        f"{PINS}::begin",
        "if not execution.version:",
        "if False:",
        [STAYS],
    ),
    Mutant(
        "child-has-no-version",
        "A child of the same app runs on its parent's version.",
        f"{PINS}::inherit",
        "_set(store, child, Pin(parent.version))",
        "pass",
        [STAYS],
    ),
    Mutant(
        "state-leases-to-any-version",
        "The state refuses a claim of another version, which may have been bound before a move.",
        f"{PINS}::may_lease",
        "return not execution.version or",
        "return True or",
        ["test_claim_of_another_version_is_refused"],
    ),
    Mutant(
        "unstarted-job-stays-pinned",
        "A version that has declined a job, or never started it, does not keep it.",
        f"{PINS}::undo",
        "_set(store, execution, None)",
        "pass",
        ["test_prefetched_job_that_never_started_is_not_pinned"],
    ),
    Mutant(
        "lost-decline-pins-for-ever",
        "A decline frees a job that an earlier lease of that version has pinned.",
        f"{PINS}::undo",
        "is_declined or pin.token",
        "pin.token",
        ["test_decline_frees_a_run_that_an_earlier_lease_has_pinned"],
    ),
    Mutant(
        "any-release-unpins",
        "A run that has begun keeps its version when a later lease is returned.",
        f"{PINS}::undo",
        "is_declined or pin.token == execution.token",
        "True",
        ["test_only_the_lease_that_pinned_a_run_unpins_it"],
    ),
    Mutant(
        "draining-version-takes-new-work",
        "A draining version gets only its pinned runs.",
        "cluster/dispatch/claims/needs.py::_with_pinned",
        "pinned if only else pinned | tasks",
        "pinned | tasks",
        [STAYS],
    ),
    Mutant(
        "replayed-run-is-not-counted",
        "A version holds a dead letter again once that is replayed.",
        "cluster/state/apply/executions.py::reschedule",
        "store.durable.add_pinned(execution)",
        "pass",
        ["test_replayed_dead_letter_returns_to_its_version"],
    ),
    Mutant(
        "ended-run-is-still-counted",
        "A version holds no run that has ended.",
        "cluster/state/apply/durable/endings.py::execution_ended",
        "store.durable.discard_pinned(execution)",
        "pass",
        [STAYS],
    ),
)
