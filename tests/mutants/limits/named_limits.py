"""A named limit is never exceeded."""

from mutants.mutant import Mutant

WINDOWS = "test_no_window_holds_more_cost_than_its_rate_across_snapshots"
USAGE = "cluster/state/apply/limit_usage.py"
INDEX = "cluster/state/indexes/named_limits.py::NamedLimits"
GATES = "cluster/dispatch/claims/gatekeeper.py::Gatekeeper"
ACQUISITIONS = "client/durable/methods/acquisitions.py"

RULES = (
    Mutant(
        "named-limits-admit-everything",
        "A lease is granted only if all its limits allow it.",
        f"{USAGE}::admit",
        "if limits.obstacle(use, now_ms) is not None:",
        "if False:",
        ["test_job_takes_from_all_its_limits_or_none", WINDOWS],
    ),
    Mutant(
        "every-cost-is-one",
        "A start counts with its cost.",
        f"{INDEX}.charge",
        "meter.add(now_ms, claimed_ms, cost)",
        "meter.add(now_ms, claimed_ms, 1)",
        [WINDOWS],
    ),
    Mutant(
        "every-release-gives-back",
        "A lease that may have started keeps its cost.",
        "cluster/state/apply/leases.py::_release",
        "if unstarted:",
        "if True:",
        ["test_only_a_lease_that_never_started_gives_its_share_back"],
    ),
    Mutant(
        "buckets-give-back-twice",
        "A bucket does not give back what has drained.",
        "cluster/state/model/rate_meter.py::RateMeter.give_back",
        "self._drained(claimed_ms, now_ms)",
        "0",
        ["test_bucket_does_not_give_back_what_has_already_drained"],
    ),
    Mutant(
        "busy-keys-are-forgotten",
        "A key is forgotten only when nothing of it counts.",
        f"{INDEX}.trim",
        "if idle_ms > now_ms:",
        "if False:",
        [WINDOWS, "test_idle_keys_take_no_memory"],
    ),
    Mutant(
        "idle-leases-return-beyond-the-limit",
        "An idle lease goes on only when its named limits have a place.",
        "cluster/state/apply/durable/idle.py::change",
        "and not _has_places(store, execution)",
        "and False",
        ["test_idle_lease_leaves_its_place_and_returns_before_any_claim"],
    ),
    Mutant(
        "claims-ignore-the-acquire",
        "The claim that ends a wait for an acquire is admitted with its uses.",
        f"{USAGE}::uses_of",
        "if awaited is not None:",
        "if False:",
        ["test_claim_of_a_suspended_execution_is_admitted_with_its_acquire"],
    ),
    Mutant(
        "retries-lose-acquired-places",
        "Every lease needs the places of the acquires that are not settled.",
        f"{USAGE}::uses_of",
        "costs.setdefault(place, 0)",
        "pass",
        ["test_acquired_place_is_needed_by_every_lease_until_it_is_settled"],
    ),
    Mutant(
        "costs-are-settled-twice",
        "Only the first settlement of an acquire counts.",
        f"{USAGE}::settle",
        "if before.settled:",
        "if False:",
        ["test_only_the_first_settlement_corrects_the_cost"],
    ),
    Mutant(
        "bound-shares-are-not-counted",
        "Claims in flight count against named limits.",
        f"{GATES}.bind",
        "if is_bound and entry.uses:",
        "if False:",
        ["test_claims_in_flight_count_against_a_limit"],
    ),
    Mutant(
        "lease-ahead-ignores-named-limits",
        "Only what its named limits allow is leased ahead.",
        "cluster/dispatch/claims/gate_table.py::GateTable.ahead",
        "places + 1, cost + use.cost",
        "places, cost",
        ["test_jobs_are_leased_ahead_only_if_all_of_their_due_time_fit"],
    ),
    Mutant(
        "limited-jobs-stay-buffered",
        "A job with a limit starts soon after its lease, or not under it.",
        "client/worker/fetcher.py::Fetcher._run",
        "claimed.start_within_ms is not None",
        "False",
        ["test_jobs_behind_a_slow_one_do_not_start_faster_than_their_rate"],
    ),
    Mutant(
        "holds-return-before-they-apply",
        "No job starts after its hold has returned.",
        "cluster/api/endpoints/named_limits.py::_outlast_unstarted_leases",
        "if services.state.limits.shares:",
        "if False:",
        ["test_no_job_starts_after_a_hold_or_a_pause_has_returned"],
    ),
    Mutant(
        "batches-mix-limit-keys",
        "The jobs of a call have the same keys of named limits.",
        "client/worker/batches.py::with_calls",
        "delivery.batch_group",
        "0",
        ["test_a_call_has_the_items_of_one_limit_key"],
    ),
    Mutant(
        "repeated-checkpoint-is-free",
        "A checkpoint that a later lease runs again pays again.",
        f"{ACQUISITIONS}::Acquisitions.note_call",
        'latest if call.kind == "value" else None',
        "None",
        ["test_a_step_that_runs_again_pays_again"],
    ),
    Mutant(
        "repeated-step-is-free",
        "Code after the last acquisition pays again when it runs again.",
        f"{ACQUISITIONS}::Acquisitions.renewal_if_last",
        "call.name != self._last",
        "True",
        ["test_a_step_that_runs_again_pays_again"],
    ),
)
