"""Recurring jobs in the state machine: advancing, overlap, pauses, edits, triggers, backfills."""

from mutants.mutant import Mutant

BUDGET = "cluster/state/apply/timetables.py"
CHANGES = "cluster/state/apply/job_updates.py"
LEASES = "cluster/state/apply/leases.py"
HISTORY = "cluster/state/model/timetables.py"
OVERLAP = "cluster/state/model/timetables.py"
STORE = "cluster/state/store.py"
TIMETABLES = "cluster/state/apply/timetables.py"

STEPS = (
    Mutant(
        "schedule-advances-twice",
        "A schedule advances only from its current planned time.",
        f"{TIMETABLES}::_advance",
        "(item.version, item.after_ms) != (job.version, recurrence.planned_ms)",
        "item.version != job.version",
        ["test_repeated_schedule_advance_has_no_effect"],
    ),
    Mutant(
        "stale-advance-is-applied",
        "An advance that was planned for an earlier job version changes nothing.",
        f"{TIMETABLES}::_advance",
        "(item.version, item.after_ms) != (job.version, recurrence.planned_ms)",
        "item.after_ms != recurrence.planned_ms",
        ["test_schedule_advance_planned_for_an_earlier_job_version_is_stale"],
    ),
    Mutant(
        "empty-advance-is-accepted",
        "An advance that makes no progress is rejected, because it could be applied again.",
        f"{TIMETABLES}::_is_valid_advance",
        "moves = item.planned_ms > item.after_ms or item.ended",
        "moves = True",
        ["test_invalid_schedule_advance_changes_nothing"],
    ),
    Mutant(
        "paused-schedule-advances",
        "A paused or parked schedule does not advance.",
        f"{TIMETABLES}::_advance",
        "not recurrence.moves",
        "recurrence.ended",
        [
            "test_pause_withdraws_future_occurrences_and_keeps_due_ones",
            "test_parked_schedule_stops_with_its_reason_until_it_is_resumed",
        ],
    ),
    Mutant(
        "timetable-skips-a-backfill",
        "The overlap policy never skips a backfilled run, even when the schedule reaches its time.",
        f"{TIMETABLES}::_create_occurrences",
        "pending = None",
        "pass",
        ["test_backfilled_run_is_not_skipped_when_the_schedule_passes_its_time"],
    ),
    Mutant(
        "leased-occurrence-is-withdrawn",
        "Catch-up does not withdraw a leased occurrence.",
        f"{TIMETABLES}::_create_occurrences",
        "if pending is not None and pending.state is _SCHEDULED and not pending.token:",
        "if pending is not None:",
        ["test_catch_up_does_not_withdraw_a_leased_occurrence"],
    ),
    Mutant(
        "trigger-duplicates-an-occurrence",
        "A job has one execution per nominal time, whether triggered or scheduled.",
        f"{TIMETABLES}::_create_occurrences",
        "if present is None:",
        "if True:",
        ["test_trigger_at_a_nominal_time_becomes_that_scheduled_occurrence"],
    ),
    Mutant(
        "past-runs-without-budget",
        "Catch-up runs are limited by the cluster's budget.",
        f"{TIMETABLES}::_advance",
        "if item.caught_up > catch_up_available(store, store.log_time_ms):",
        "if False:",
        ["test_catch_up_runs_use_a_budget_that_refills_with_log_time"],
    ),
    Mutant(
        "budget-is-never-spent",
        "Each catch-up run is charged to the budget.",
        f"{BUDGET}::_spend_catch_up",
        "if rate and runs:",
        "if False:",
        ["test_catch_up_runs_use_a_budget_that_refills_with_log_time"],
    ),
    Mutant(
        "deleted-occurrence-leaves-no-history",
        "An occurrence that retention deletes is recorded in the schedule's history.",
        "cluster/state/apply/retention.py::_drop_execution",
        "record_outcome(recurrence, outcome_of(execution), merge)",
        "pass",
        ["test_occurrences_deleted_by_retention_are_summarised_in_the_schedule_history"],
    ),
    Mutant(
        "schedule-history-is-unbounded",
        "A schedule's history has a bounded number of entries.",
        f"{HISTORY}::record_outcome",
        "if len(history) >= HISTORY_KEPT:",
        "if False:",
        ["test_schedule_history_merges_adjacent_equal_outcomes_and_drops_the_oldest"],
    ),
)

ONE_AT_A_TIME = (
    Mutant(
        "two-of-a-job-are-leased",
        "Unless overlap is allowed, two executions of a job are never leased at a time.",
        f"{LEASES}::_lease",
        "execution.state is not _SCHEDULED or waits(execution)",
        "execution.state is not _SCHEDULED",
        ["test_exclusive_overlap_policies_never_lease_two_occurrences_at_once"],
    ),
    Mutant(
        "retry-loses-the-overlap-slot",
        "A started occurrence keeps the overlap slot while it waits for a retry.",
        f"{OVERLAP}::place_in_line",
        "2 if execution.token else 3",
        "3",
        ["test_occurrence_waiting_for_a_retry_keeps_the_overlap_slot"],
    ),
    Mutant(
        "overlap-slot-is-not-passed-on",
        "The end of one occurrence unblocks the next.",
        "cluster/state/apply/executions.py::_give_turn",
        "store.touched.append(first)",
        "pass",
        ["test_overlap_slot_is_freed_however_the_active_run_ends"],
    ),
    Mutant(
        "overlap-skip-buffers",
        "Under skip, an occurrence that comes due while another is active does not run.",
        f"{TIMETABLES}::apply_overlap_rule",
        "if rule == SKIP:",
        "if False:",
        ["test_overlap_skip_skips_occurrences_while_another_is_active"],
    ),
    Mutant(
        "buffer-without-bound",
        "Under buffer_one, at most one occurrence waits.",
        f"{TIMETABLES}::apply_overlap_rule",
        "if any(origin_of(other) is not Origin.BACKFILL for other in (ahead + behind)[1:]):",
        "if False:",
        ["test_overlap_buffer_one_keeps_one_waiting_occurrence_and_skips_the_rest"],
    ),
    Mutant(
        "late-occurrence-ignores-a-trigger",
        "An overlap rule counts a triggered run that is behind a late occurrence.",
        f"{TIMETABLES}::apply_overlap_rule",
        "if store.level < feature_levels.OVERLAP_WITH_TRIGGERS:",
        "if True:",
        ["test_late_occurrence_yields_to_a_run_that_was_triggered_meanwhile"],
    ),
    Mutant(
        "running-is-not-cancelled",
        "Under cancel_running, the holder is asked to stop.",
        f"{TIMETABLES}::_supersede",
        "if not execution.cancel_requested:",
        "if False:",
        ["test_overlap_cancel_running_requests_a_cancel_and_keeps_the_newest_waiting"],
    ),
    Mutant(
        "backfill-is-superseded",
        "A due occurrence does not supersede a backfilled run.",
        f"{TIMETABLES}::_supersede",
        "if origin_of(execution) is Origin.BACKFILL:",
        "if False:",
        ["test_waiting_backfilled_runs_are_not_displaced_by_a_due_occurrence"],
    ),
)

EDITS = (
    Mutant(
        "pause-keeps-the-pending-occurrence",
        "A pause withdraws the occurrence that is not yet due.",
        f"{TIMETABLES}::reset_to_present",
        "withdraw(store, pending)",
        "pass",
        ["test_pause_withdraws_future_occurrences_and_keeps_due_ones"],
    ),
    Mutant(
        "edit-withdraws-a-due-occurrence",
        "An edit does not withdraw an occurrence that is already due.",
        f"{TIMETABLES}::reset_to_present",
        "and pending.due_ms > store.log_time_ms",
        "",
        ["test_schedule_update_keeps_an_occurrence_that_is_already_due"],
    ),
    Mutant(
        "edit-goes-back-in-time",
        "An edit does not repeat a nominal time that has passed.",
        f"{TIMETABLES}::reset_to_present",
        "max(recurrence.passed_ms, before_ms)",
        "before_ms",
        ["test_jitter_update_neither_loses_nor_repeats_an_occurrence"],
    ),
    Mutant(
        "edit-loses-the-pending-occurrence",
        "A nominal time that an edit withdraws can be planned again at once.",
        f"{TIMETABLES}::reset_to_present",
        "min(pending.nominal_ms - 1, store.log_time_ms - offset_ms)",
        "store.log_time_ms - offset_ms",
        ["test_jitter_update_neither_loses_nor_repeats_an_occurrence"],
    ),
    Mutant(
        "times-before-the-creation",
        "A job has no occurrence of a time before its creation, however wide its jitter.",
        "cluster/state/apply/jobs.py::_add_job",
        "min(store.log_time_ms, nominal_ms - 1)",
        "0",
        ["test_pause_before_the_first_run_resets_the_planned_time_to_the_creation_time"],
    ),
    Mutant(
        "job-version-is-ignored",
        "An update with a stale version changes nothing.",
        f"{CHANGES}::update_job",
        "if operation.version and operation.version != job.version:",
        "if False:",
        ["test_conditional_job_update_applies_only_at_the_expected_version"],
    ),
    Mutant(
        "running-gets-the-new-definition",
        "A started occurrence keeps the definition that it started with.",
        f"{CHANGES}::_change_recurring",
        "_pin_started_definitions(store, job, recurrence, definition)",
        "pass",
        ["test_started_occurrence_keeps_its_definition_after_a_job_update"],
    ),
    Mutant(
        "started-job-is-rescheduled",
        "A one-time job that has been leased cannot be rescheduled.",
        f"{CHANGES}::_change_one_shot",
        "if execution.state is not _SCHEDULED or execution.token:",
        "if False:",
        ["test_one_time_job_cannot_be_updated_once_claimed_or_finished"],
    ),
    Mutant(
        "name-outlives-its-job",
        "A job that has ended frees its name.",
        f"{STORE}::Store.end_timetable",
        "self.names.pop(recurrence.name, None)",
        "pass",
        ["test_put_after_cancel_creates_a_job_with_a_new_id"],
    ),
    Mutant(
        "dead-letter-does-not-pause",
        "A dead letter pauses a schedule that has pause_on_failure.",
        f"{TIMETABLES}::died",
        "recurrence.timetable.pause_on_failure",
        "False",
        ["test_dead_letter_pauses_a_schedule_with_pause_on_failure"],
    ),
    Mutant(
        "trigger-is-not-repeatable",
        "A repeated trigger returns the first result and creates nothing.",
        f"{TIMETABLES}::trigger_job",
        "if known is not None:",
        "if False:",
        ["test_trigger_repeated_with_its_request_id_returns_the_first_occurrence"],
    ),
    Mutant(
        "backfill-duplicates-occurrences",
        "A backfill does not create an occurrence that exists.",
        f"{TIMETABLES}::backfill_job",
        "if nominal_ms in job.executions:",
        "if False:",
        ["test_backfill_creates_only_missing_occurrences"],
    ),
)

RULES = (*STEPS, *ONE_AT_A_TIME, *EDITS)
