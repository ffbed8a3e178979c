"""Catch-up rules: which times run after an outage, and when that is decided."""

from mutants.mutant import Mutant

CATCHUP = "cluster/dispatch/recurring/catchup.py"
SCHEDULER = "cluster/dispatch/scheduler.py"
PLANNER = "cluster/dispatch/recurring/planner.py"

RULES = (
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
        "if pending and at_ms < old_ms:",
        "if False:",
        ["test_each_catch_up_policy_runs_the_expected_times_after_a_three_hour_outage"],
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
        "held-occurrence-is-never-rechecked",
        "An occurrence held for catch-up is checked again whenever its schedule changes.",
        f"{SCHEDULER}::Scheduler.applied",
        "if undecided is not None and undecided.state is _SCHEDULED:",
        "if False:",
        ["test_occurrence_held_for_catch_up_is_released_when_the_clock_steps_back"],
    ),
    Mutant(
        "pauses-are-caught-up",
        "Nominal times during a pause are skipped.",
        f"{CATCHUP}::plan",
        "if at_ms < recurrence.skip_to_ms:",
        "if False:",
        ["test_week_long_pause_is_counted_as_skipped_and_the_schedule_continues"],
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
        "catch-up-exceeds-its-budget",
        "A step creates no more catch-up runs than its budget allows.",
        f"{CATCHUP}::_Step._make",
        "most = min(self._limit, left, room)",
        "most = min(self._limit, left)",
        ["test_catch_up_step_creates_no_more_runs_than_its_budget_allows"],
    ),
    Mutant(
        "partial-catch-up-bypasses-the-policy",
        "When a step covers part of an outage, the catch-up policy still applies to the rest.",
        f"{CATCHUP}::_Step._decide",
        "min(len(old) - keep, MAX_WALKED)",
        "len(old)",
        ["test_long_outage_of_a_multi_rule_schedule_is_caught_up_in_bounded_steps"],
    ),
    Mutant(
        "one-fault-stops-all-timetables",
        "An error in one schedule parks only that schedule.",
        f"{PLANNER}::Planner._plan",
        "except Exception as error:",
        "except TimeoutError as error:",
        ["test_exception_while_planning_parks_only_that_schedule"],
    ),
    Mutant(
        "parked-schedule-is-planned",
        "A paused or parked schedule is not planned.",
        f"{CATCHUP}::plan",
        "if recurrence is None or not recurrence.moves:",
        "if recurrence is None:",
        ["test_planner_advances_only_active_schedules_that_are_due"],
    ),
    Mutant(
        "overlapping-occurrence-is-ready",
        "An occurrence that the overlap policy blocks is not ready.",
        f"{SCHEDULER}::Scheduler._is_held_back",
        "if waits(execution, self._state.level):",
        "if False:",
        ["test_occurrence_blocked_by_overlap_is_not_in_the_ready_queue"],
    ),
    Mutant(
        "edit-shortens-a-running-timeout",
        "An execution that started before an edit keeps its timeout.",
        "cluster/dispatch/leases/tracker.py::LeaseTracker.hold",
        "timeout_ms = timeout_of(execution)",
        "timeout_ms = execution.job.timeout_ms",
        ["test_active_lease_keeps_its_timeout_after_a_job_update"],
    ),
)
