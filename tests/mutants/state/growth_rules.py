"""Rules that keep cost linear, limits equal on all nodes, and counters monotonic."""

from mutants.mutant import Mutant

OFFERS = "cluster/dispatch/claims/offers.py::OfferIndex"
PLAIN_LISTS = "test_claims_and_work_meet_as_two_plain_lists_would"

RULES = (
    Mutant(
        "limits-rise-before-the-level",
        "A limit stays what older nodes enforce until the feature level is raised.",
        "cluster/state/schema/limits.py::_at_level",
        "level >= SECOND_LEVEL",
        "True",
        ["test_a_limit_rises_with_the_feature_level_and_not_before"],
    ),
    Mutant(
        "older-dumps-are-not-told",
        "Every dump under way keeps a job as it was, not only the newest.",
        "cluster/state/snapshot/writer.py::SnapshotWriter.attach",
        "self._store.dump, self\n",
        "None, self\n",
        ["test_dumps_that_overlap_each_tell_the_state_at_their_beginning"],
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
        "What one claim leaves of a set goes to the next claim that satisfies it.",
        f"{OFFERS}._first_matched",
        "            if ready.holds(requires):\n",
        "            if False:\n",
        ["test_work_of_one_set_reaches_every_claim_that_waited_for_it"],
    ),
    Mutant(
        "matching-tags-has-no-bound",
        "Matching tags for one entry takes a bounded number of lookups.",
        "cluster/dispatch/claims/matcher.py::ClaimMatcher.bind",
        "lookups > _LOOKUPS_PER_ENTRY",
        "False",
        ["test_claims_that_each_satisfy_many_sets_are_spread_over_entries"],
    ),
    Mutant(
        "totals-are-exported-during-replay",
        "The totals of the state are exported only once the node has caught up.",
        "cluster/monitoring/metrics.py::_TotalsCollector.collect",
        "if self._caught_up:",
        "if True:",
        ["test_totals_never_fall_across_restarts_and_a_new_disk"],
    ),
)
