"""What the state makes of timetables: steps, overlap, pauses, edits, occurrences asked for."""

from mutants.mutant import Mutant

BUDGET = "cluster/state/apply/catchup_budget.py"
CHANGES = "cluster/state/apply/job_updates.py"
LEASES = "cluster/state/apply/leases.py"
LEDGER = "cluster/state/model/timetable_history.py"
OVERLAP = "cluster/state/model/overlap.py"
STORE = "cluster/state/store.py"
TIMETABLES = "cluster/state/apply/timetables.py"

STEPS = (
    Mutant(
        "timetable-moves-twice",
        "A timetable moves only from the instant at which it stands.",
        f"{TIMETABLES}::_advance",
        "(item.version, item.after_ms) != (job.version, recurrence.planned_ms)",
        "item.version != job.version",
        ["test_repeated_schedule_advance_has_no_effect"],
    ),
    Mutant(
        "step-of-an-earlier-version-counts",
        "A step that was planned by an earlier definition changes nothing.",
        f"{TIMETABLES}::_advance",
        "(item.version, item.after_ms) != (job.version, recurrence.planned_ms)",
        "item.after_ms != recurrence.planned_ms",
        ["test_schedule_advance_planned_for_an_earlier_job_version_is_stale"],
    ),
    Mutant(
        "timetable-stands-still",
        "A step that moves nothing is refused: its condition would hold again.",
        f"{TIMETABLES}::_is_valid_advance",
        "moves = item.planned_ms > item.after_ms or item.ended",
        "moves = True",
        ["test_invalid_schedule_advance_changes_nothing"],
    ),
    Mutant(
        "paused-timetable-moves",
        "A timetable that is paused or parked does not move.",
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
        "The overlap rule never skips what a backfill made, even at the timetable's own time.",
        f"{TIMETABLES}::_create_occurrences",
        "pending = None",
        "pass",
        ["test_backfilled_run_is_not_skipped_when_the_schedule_passes_its_time"],
    ),
    Mutant(
        "withdrawn-though-leased",
        "Catch-up takes back nothing that a worker holds.",
        f"{TIMETABLES}::_create_occurrences",
        "if pending is not None and pending.state is _SCHEDULED and not pending.token:",
        "if pending is not None:",
        ["test_catch_up_does_not_withdraw_a_leased_occurrence"],
    ),
    Mutant(
        "asked-for-and-planned-are-two",
        "One instant of a job is one execution, whoever asked for it.",
        f"{TIMETABLES}::_create_occurrences",
        "if present is None:",
        "if True:",
        ["test_trigger_at_a_nominal_time_becomes_that_scheduled_occurrence"],
    ),
    Mutant(
        "past-runs-without-budget",
        "Runs of the past come out of the cluster's budget.",
        f"{TIMETABLES}::_advance",
        "if item.caught_up > catchup_budget.available(store, store.log_time_ms):",
        "if False:",
        ["test_catch_up_runs_use_a_budget_that_refills_with_log_time"],
    ),
    Mutant(
        "budget-is-never-spent",
        "A run of the past takes its share of the budget.",
        f"{BUDGET}::spend",
        "if rate and runs:",
        "if False:",
        ["test_catch_up_runs_use_a_budget_that_refills_with_log_time"],
    ),
    Mutant(
        "dropped-without-a-line",
        "What retention drops of a timetable is in its ledger.",
        "cluster/state/apply/retention.py::_drop_execution",
        "record_outcome(recurrence, outcome_of(execution))",
        "pass",
        ["test_occurrences_deleted_by_retention_are_summarised_in_the_schedule_history"],
    ),
    Mutant(
        "ledger-grows-for-ever",
        "A ledger keeps a bounded number of lines.",
        f"{LEDGER}::record_outcome",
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
        "due-alone-makes-the-line",
        "What began keeps the slot while it waits for its next attempt.",
        f"{OVERLAP}::place_in_line",
        "began = 1 if execution.token else 2",
        "began = 2",
        ["test_occurrence_waiting_for_a_retry_keeps_the_overlap_slot"],
    ),
    Mutant(
        "slot-is-not-handed-on",
        "The end of one occurrence lets the next in line go.",
        "cluster/state/apply/executions.py::_touch_first_in_line",
        "store.touched.append(first)",
        "pass",
        ["test_overlap_slot_is_freed_however_the_active_run_ends"],
    ),
    Mutant(
        "skip-lets-wait",
        "Under skip, what comes due while another is active does not run.",
        f"{TIMETABLES}::apply_overlap_rule",
        "if rule == SKIP:",
        "if False:",
        ["test_overlap_skip_skips_occurrences_while_another_is_active"],
    ),
    Mutant(
        "buffer-without-bound",
        "Under buffer_one, one waits and no more.",
        f"{TIMETABLES}::apply_overlap_rule",
        "if any(origin_of(other) is not Origin.BACKFILL for other in ahead[1:]):",
        "if False:",
        ["test_overlap_buffer_one_keeps_one_waiting_occurrence_and_skips_the_rest"],
    ),
    Mutant(
        "running-is-not-cancelled",
        "Under cancel_running, the holder is asked to stop.",
        f"{TIMETABLES}::_supersede",
        "request_cancel(store, execution, SUPERSEDED)",
        "pass",
        ["test_overlap_cancel_running_requests_a_cancel_and_keeps_the_newest_waiting"],
    ),
    Mutant(
        "backfill-gives-way",
        "What somebody asked for is not taken out by what comes due.",
        f"{TIMETABLES}::_supersede",
        "if origin_of(execution) is Origin.BACKFILL:",
        "if False:",
        ["test_waiting_backfilled_runs_are_not_displaced_by_a_due_occurrence"],
    ),
)

EDITS = (
    Mutant(
        "pause-leaves-the-pending-one",
        "A pause takes back the occurrence that is not due.",
        f"{TIMETABLES}::reset_to_present",
        "withdraw(store, pending)",
        "pass",
        ["test_pause_withdraws_future_occurrences_and_keeps_due_ones"],
    ),
    Mutant(
        "edit-takes-back-what-is-due",
        "An edit takes back nothing that is due already.",
        f"{TIMETABLES}::reset_to_present",
        "and pending.due_ms > store.log_time_ms",
        "",
        ["test_schedule_update_keeps_an_occurrence_that_is_already_due"],
    ),
    Mutant(
        "edit-goes-back-in-time",
        "No nominal time that had its turn comes again after an edit.",
        f"{TIMETABLES}::reset_to_present",
        "max(recurrence.passed_ms, before_ms)",
        "before_ms",
        ["test_jitter_update_neither_loses_nor_repeats_an_occurrence"],
    ),
    Mutant(
        "edit-forgets-the-pending-one",
        "An occurrence that an edit takes back may come again at once.",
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
        "version-is-not-looked-at",
        "An update of another version changes nothing.",
        f"{CHANGES}::update_job",
        "if operation.version and operation.version != job.version:",
        "if False:",
        ["test_conditional_job_update_applies_only_at_the_expected_version"],
    ),
    Mutant(
        "running-gets-the-new-definition",
        "What began keeps the definition that it began with.",
        f"{CHANGES}::_change_recurring",
        "_pin_started_definitions(store, job, recurrence, definition)",
        "pass",
        ["test_started_occurrence_keeps_its_definition_after_a_job_update"],
    ),
    Mutant(
        "begun-job-is-planned-anew",
        "A one-shot job that was leased is not planned anew.",
        f"{CHANGES}::_change_one_shot",
        "if execution.state is not _SCHEDULED or execution.token:",
        "if False:",
        ["test_one_time_job_cannot_be_updated_once_claimed_or_finished"],
    ),
    Mutant(
        "name-outlives-its-job",
        "A job that has ended gives its name free.",
        f"{STORE}::Store.end_timetable",
        "self.names.pop(recurrence.name, None)",
        "pass",
        ["test_put_after_cancel_creates_a_job_with_a_new_id"],
    ),
    Mutant(
        "death-does-not-pause",
        "A death pauses a timetable that wants it.",
        f"{TIMETABLES}::died",
        "recurrence.timetable.pause_on_failure",
        "False",
        ["test_dead_letter_pauses_a_schedule_with_pause_on_failure"],
    ),
    Mutant(
        "trigger-is-not-repeatable",
        "A repeated trigger answers as the first and makes nothing.",
        f"{TIMETABLES}::trigger_job",
        "if known is not None:",
        "if False:",
        ["test_trigger_repeated_with_its_request_id_returns_the_first_occurrence"],
    ),
    Mutant(
        "backfill-makes-doubles",
        "A backfill makes nothing that is there.",
        f"{TIMETABLES}::backfill_job",
        "if nominal_ms in job.executions:",
        "if False:",
        ["test_backfill_creates_only_missing_occurrences"],
    ),
)

RULES = (*STEPS, *ONE_AT_A_TIME, *EDITS)
