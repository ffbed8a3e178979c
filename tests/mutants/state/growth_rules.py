"""Rules that keep cost linear, limits equal on all nodes, and counters monotonic."""

from mutants.mutant import Mutant

OFFERS = "cluster/dispatch/claims/offers.py::OfferIndex"
PLAIN_LISTS = "test_tag_matching_of_claims_and_jobs_agrees_with_a_list_model"

BUDGET = "cluster/state/apply/budget.py"
LOWER_LEVEL = "test_cluster_at_a_lower_level_keeps_its_limits_and_asks_for_an_upgrade"

RULES = (
    Mutant(
        "large-values-at-a-lower-level",
        "A value above 64 KiB is refused until every node can handle it.",
        "cluster/api/encoding/payloads.py::pack_at_level",
        "level < LARGE_VALUES",
        "False",
        [LOWER_LEVEL],
    ),
    Mutant(
        "large-tables-at-a-lower-level",
        "Nodes of different releases refuse the same checkpoints.",
        "cluster/state/schema/durable.py::max_table_bytes",
        "level >= LARGE_VALUES",
        "True",
        [LOWER_LEVEL],
    ),
    Mutant(
        "large-operation-starves",
        "An operation that needs an entry of its own is written while claims keep coming.",
        "cluster/raft/group_commit.py::GroupCommit._flush",
        "self._take_large() or self._gather()",
        "self._gather()",
        ["test_report_larger_than_an_entry_is_written_while_claims_keep_coming"],
    ),
    Mutant(
        "new-work-beyond-the-budget",
        "New work is refused when the memory budget has no room for it.",
        f"{BUDGET}::refusal_of_all",
        "more.size and free < 0",
        "False",
        ["test_full_queue_leaves_memory_for_other_queues_until_the_budget_is_used"],
    ),
    Mutant(
        "one-queue-takes-all-memory",
        "A queue without a quota leaves room for the others.",
        f"{BUDGET}::_exceeds_share",
        "* share_pct",
        "* 100",
        ["test_full_queue_leaves_memory_for_other_queues_until_the_budget_is_used"],
    ),
    Mutant(
        "errors-beyond-the-budget",
        "A job that waits for a retry gives up its error details when memory is short.",
        "cluster/state/apply/leases.py::_retry_or_die",
        "shed_details(store, execution)",
        "pass",
        ["test_errors_of_retried_jobs_are_shortened_when_memory_is_short"],
    ),
    Mutant(
        "step-results-beyond-the-budget",
        "The results that running workflows keep stay within the memory budget.",
        "cluster/state/apply/durable/room.py::_step_verdict",
        "store.memory.fits(size)",
        "True",
        ["test_step_result_beyond_the_memory_budget_fails_its_attempt"],
    ),
    Mutant(
        "finished-work-keeps-new-work-out",
        "Retention makes room when the state takes over half of its budget.",
        "cluster/state/apply/retention.py::trim",
        "store.memory.used > store.memory.retention_limit",
        "False",
        ["test_dead_letters_and_idempotency_keys_are_evicted_for_new_work"],
    ),
    Mutant(
        "budget-forgets-an-absent-node",
        "The smallest node decides the budget while it is down.",
        "cluster/budget.py::BudgetKeeper._wanted",
        "peer.name == current.node",
        "False",
        ["test_smallest_node_decides_the_memory_budget_even_while_it_is_down"],
    ),
    Mutant(
        "limits-rise-before-the-level",
        "A limit stays what older nodes enforce until the feature level is raised.",
        "cluster/state/schema/limits.py::_at_level",
        "level >= feature_levels.HIGHER_LIMITS",
        "True",
        ["test_size_limits_rise_only_when_the_feature_level_is_raised"],
    ),
    Mutant(
        "older-snapshots-see-changes",
        "Every snapshot in progress keeps a job as it was, not only the newest snapshot.",
        "cluster/state/snapshot/writer.py::SnapshotWriter.attach",
        "self._store.dump, self\n",
        "None, self\n",
        ["test_overlapping_snapshots_each_show_the_state_at_their_own_start"],
    ),
    Mutant(
        "new-work-wakes-no-indexed-claim",
        "A set of requirements that gets work is matched with the claims that already wait.",
        f"{OFFERS}.first",
        "ready.take_arrivals()",
        "()",
        [PLAIN_LISTS],
    ),
    Mutant(
        "work-stays-with-a-claim-that-left",
        "Work that one claim leaves in a set goes to the next claim that satisfies the set.",
        f"{OFFERS}._first_matched",
        "            if ready.holds(requires):\n",
        "            if False:\n",
        ["test_jobs_with_the_same_requirements_reach_every_waiting_capable_claim"],
    ),
    Mutant(
        "matching-tags-has-no-bound",
        "Matching tags for one entry takes a bounded number of lookups.",
        "cluster/dispatch/claims/matcher.py::ClaimMatcher.bind",
        "lookups > _LOOKUPS_PER_ENTRY",
        "False",
        ["test_claims_that_match_many_requirement_sets_are_spread_over_entries"],
    ),
    Mutant(
        "totals-are-exported-during-replay",
        "The totals of the state are exported only once the node has caught up.",
        "cluster/monitoring/metrics.py::_TotalsCollector.collect",
        "if self._caught_up:",
        "if True:",
        ["test_counters_never_decrease_across_restarts_and_a_disk_replacement"],
    ),
)
