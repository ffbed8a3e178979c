"""Named limits, as the state machine enforces them and as the leader orders their waiters."""

from mutants.mutant import Mutant

USAGE = "cluster/state/apply/limit_usage.py"
INDEX = "cluster/state/indexes/named_limits.py::NamedLimits"
GATES = "cluster/dispatch/claims/gatekeeper.py::Gatekeeper"
CONTROL = "cluster/state/apply/durable/overdraft.py::fits_control"
WINDOWS = "test_no_window_holds_more_cost_than_its_rate_across_snapshots"

STATE = (
    Mutant(
        "debts-keep-holds-out",
        "A task that uses the overdraft can hold a limit, and get one declared.",
        CONTROL,
        " - memory.debt",
        "",
        ["test_overdraft_leaves_room_for_holds_pauses_and_new_limits"],
    ),
    Mutant(
        "holds-have-no-reserve",
        "A key can be held when the budget is full.",
        CONTROL,
        " - memory.limit // _CONTROL_PART",
        "",
        ["test_holds_exceed_a_full_budget_by_a_sixteenth_at_most"],
    ),
    Mutant(
        "archived-run-keeps-its-limits-too-early",
        "Below its level, a replay ignores the limits that an earlier release cannot read.",
        "cluster/state/archived/dead_letters.py::_attach",
        "store.level < feature_levels.KEPT_LIMITS",
        "False",
        ["test_archived_run_of_an_edited_schedule_is_replayed_with_its_limits"],
    ),
    Mutant(
        "retried-run-takes-the-edited-limits",
        "A started run of a schedule keeps the limits of its payload.",
        "cluster/state/apply/job_updates.py::_pin_started_definitions",
        "before.with_keys_of(job.options)",
        "before",
        [
            "test_started_run_keeps_its_limits_when_its_schedule_is_edited",
            "test_started_run_keeps_its_batch_key_when_its_schedule_is_edited",
        ],
    ),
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
        "snapshots-lose-named-windows",
        "A window survives a restart.",
        f"{INDEX}.load_key",
        "record.starts",
        "None",
        [WINDOWS],
    ),
    Mutant(
        "snapshots-see-later-costs",
        "A key is copied before it changes during a snapshot.",
        f"{INDEX}.records",
        "self._epoch += 1",
        "pass",
        ["test_snapshot_in_progress_does_not_see_later_costs"],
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
        "postponed-jobs-use-starts",
        "A job that is postponed before it starts uses no start.",
        "cluster/state/apply/durable_operations/suspension.py::_suspend",
        "limit_usage.give_back(store, execution)",
        "pass",
        ["test_postponed_job_uses_no_start_of_its_queue_and_stays_a_resumption"],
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
        "if awaited is None else",
        "if True else",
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
)

DISPATCH = (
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
        "cheap-jobs-jump-the-line",
        "A job that fits still waits behind an earlier one that does not.",
        f"{GATES}._passes",
        "gate.has_earlier(lane)",
        "False",
        ["test_cheap_jobs_do_not_starve_a_costly_one"],
    ),
    Mutant(
        "served-keys-keep-their-turn",
        "Keys take turns at a limit that they share.",
        f"{GATES}.bind",
        "self.table.next_number()",
        "lane.home.last_served",
        ["test_keys_take_turns_at_a_limit_that_they_share"],
    ),
    Mutant(
        "busy-keys-never-get-a-turn",
        "A key loses its turn only at the limits that its served job has used.",
        "cluster/dispatch/claims/lanes.py::Gate.first",
        " and self._is_among(lane.home.served_uses)",
        "",
        ["test_key_keeps_its_turn_while_its_jobs_without_the_shared_limit_run"],
    ),
    Mutant(
        "several-limits-starve",
        "A job that goes back and forth between limits gets to keep a share while it waits.",
        f"{GATES}._passes",
        "lane.moves >= _MOVES_BEFORE_RESERVATIONS",
        "False",
        ["test_job_with_two_busy_limits_is_not_starved"],
    ),
    Mutant(
        "reservations-never-lapse",
        "A share is not kept for a worker that is gone.",
        f"{GATES}._lapse",
        "self._withdraw_reservation(lane)",
        "pass",
        ["test_share_is_kept_for_the_next_in_line_but_not_for_a_worker_that_is_gone"],
    ),
    Mutant(
        "too-costly-jobs-block-their-lane",
        "A cost that can never fit holds up no other job.",
        f"{GATES}._put_aside",
        "or lane.has_one_cost",
        "or True",
        ["test_cost_that_no_longer_fits_blocks_no_other_job"],
    ),
)

RULES = (*STATE, *DISPATCH)
