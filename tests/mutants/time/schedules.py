"""Each nominal time of a schedule runs once, also after an outage or an edit."""

from mutants.mutant import Mutant

TIMETABLES = "cluster/state/apply/timetables.py"
CATCHUP = "cluster/dispatch/recurring/catchup.py"
SCHEDULER = "cluster/dispatch/scheduler.py"

RULES = (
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
        "trigger-duplicates-an-occurrence",
        "A job has one execution per nominal time, whether triggered or scheduled.",
        f"{TIMETABLES}::_create_occurrences",
        "if present is None:",
        "if True:",
        ["test_trigger_at_a_nominal_time_becomes_that_scheduled_occurrence"],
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
        "times-before-the-creation",
        "A job has no occurrence of a time before its creation, however wide its jitter.",
        "cluster/state/apply/jobs.py::_add_job",
        "min(store.log_time_ms, nominal_ms - 1)",
        "0",
        ["test_pause_before_the_first_run_resets_the_planned_time_to_the_creation_time"],
    ),
    Mutant(
        "election-coalesces-runs",
        "Every nominal time within the grace period gets its own run.",
        f"{CATCHUP}::plan",
        "old_ms = present_ms - grace_ms",
        "old_ms = present_ms",
        ["test_short_election_neither_loses_nor_coalesces_a_recurring_run"],
    ),
    Mutant(
        "planned-occurrence-bypasses-catch-up",
        "The catch-up policy also applies to the planned occurrence.",
        f"{CATCHUP}::plan",
        "if pending and at_ms < old_ms - awake_ms:",
        "if False:",
        ["test_each_catch_up_policy_runs_the_expected_times_after_a_three_hour_outage"],
    ),
    Mutant(
        "busy-planner-misses-runs",
        "An occurrence that came due under this leader is not missed while it waits to be planned.",
        f"{CATCHUP}::plan",
        "old_ms - awake_ms",
        "old_ms",
        ["test_slow_planning_of_a_burst_counts_as_an_outage_only_if_the_leader_stalls"],
    ),
    Mutant(
        "occurrence-delivered-before-catch-up",
        "An overdue planned occurrence is delivered only after catch-up has decided on it.",
        f"{SCHEDULER}::Scheduler._is_held_back",
        "if is_undecided(execution, now_ms, self._settings.catch_up_grace_ms):",
        "if False:",
        ["test_overdue_occurrence_is_not_delivered_before_catch_up_has_been_decided"],
    ),
    Mutant(
        "catch-up-window-is-ignored",
        "Times missed before the catch-up window are not run.",
        f"{CATCHUP}::_Step._decide",
        "if keep and timetable.catch_up_window_ms:",
        "if False:",
        ["test_each_catch_up_policy_runs_the_expected_times_after_a_three_hour_outage"],
    ),
    Mutant(
        "after-end-plans-during-a-run",
        "A schedule with `after_end` plans its next run only when the previous one has ended.",
        "cluster/state/model/records.py::Recurrence.awaits_end",
        "self.after_end and self.planned_ms > self.passed_ms",
        "False",
        ["test_interval_counts_from_the_end_of_each_run"],
    ),
    Mutant(
        "after-end-ignores-a-triggered-run",
        "A schedule with `after_end` counts from the end of any of its runs.",
        "cluster/state/apply/executions.py::_count_from_end",
        "planned.token or not ended.token or",
        "True or",
        ["test_triggered_run_postpones_the_next_one"],
    ),
)
