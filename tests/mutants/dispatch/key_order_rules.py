"""Rules of the strict order for each concurrency key."""

from mutants.mutant import Mutant

RULES = (
    Mutant(
        "key-order-retry-frees-the-key",
        "A plain job holds its key from its first lease.",
        "cluster/state/apply/executions.py::_keeps_key",
        " and store.level < feature_levels.ORDERED_KEYS",
        "",
        ["test_a_job_that_runs_again_blocks_the_later_jobs_of_its_key"],
    ),
    Mutant(
        "key-order-waiting-job-is-passed",
        "Only the first job of a key starts.",
        "cluster/dispatch/claims/key_order.py::KeyOrder.is_behind",
        " or self._lines[key][0] != place",
        "",
        ["test_a_job_that_cannot_start_blocks_only_its_key"],
    ),
    Mutant(
        "key-order-starts-while-loading",
        "A new leader loads all due jobs before it starts an ordered one.",
        "cluster/dispatch/claims/key_order.py::KeyOrder.is_behind",
        "not self.is_loaded or ",
        "",
        ["test_a_new_leader_starts_no_ordered_job_before_it_has_loaded_the_earlier_ones"],
    ),
    Mutant(
        "key-order-is-leased-ahead",
        "An ordered job is not leased ahead.",
        "cluster/dispatch/claims/queue_limits.py::QueueLimits.ahead",
        " or limiter.orders(execution.job)",
        "",
        ["test_a_job_that_comes_due_is_not_leased_ahead_of_an_earlier_one"],
    ),
)
