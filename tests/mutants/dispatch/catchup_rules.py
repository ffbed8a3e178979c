"""How timetables move on: what an outage leaves to be run, and who decides when."""

from mutants.mutant import Mutant

CATCHUP = "cluster/dispatch/recurring/catchup.py"
DUTY = "cluster/dispatch/scheduler.py"
PLANNER = "cluster/dispatch/recurring/planner.py"

RULES = (
    Mutant(
        "elections-fold-runs",
        "What is no later than the grace has a run each.",
        f"{CATCHUP}::plan",
        "old_ms = present_ms - grace_ms",
        "old_ms = present_ms",
        ["test_short_election_neither_loses_nor_coalesces_a_recurring_run"],
    ),
    Mutant(
        "planned-one-escapes-the-rule",
        "The catch-up rule decides about the planned occurrence too.",
        f"{CATCHUP}::plan",
        "if pending and at_ms < old_ms:",
        "if False:",
        ["test_each_catch_up_policy_runs_the_expected_times_after_a_three_hour_outage"],
    ),
    Mutant(
        "planned-one-goes-out-undecided",
        "The planned occurrence is handed out once the catch-up rule has decided about it.",
        f"{DUTY}::Scheduler._is_held_back",
        "if is_undecided(execution, now_ms, self._settings.catch_up_grace_ms):",
        "if False:",
        ["test_overdue_occurrence_is_not_delivered_before_catch_up_has_been_decided"],
    ),
    Mutant(
        "undecided-for-ever",
        "What waits for a decision is looked at anew whenever its timetable changes.",
        f"{DUTY}::Scheduler.applied",
        "if undecided is not None and undecided.state is _SCHEDULED:",
        "if False:",
        ["test_occurrence_held_for_catch_up_is_released_when_the_clock_steps_back"],
    ),
    Mutant(
        "pauses-are-caught-up",
        "What fell into a pause is skipped.",
        f"{CATCHUP}::plan",
        "if at_ms < recurrence.skip_to_ms:",
        "if False:",
        ["test_week_long_pause_is_counted_as_skipped_and_the_schedule_continues"],
    ),
    Mutant(
        "window-does-not-bound",
        "What was missed longer ago than the window is not caught up.",
        f"{CATCHUP}::_Step._decide",
        "if keep and timetable.catch_up_window_ms:",
        "if False:",
        ["test_each_catch_up_policy_runs_the_expected_times_after_a_three_hour_outage"],
    ),
    Mutant(
        "catches-up-beyond-the-room",
        "A step makes no more runs of the past than there is room for.",
        f"{CATCHUP}::_Step._make",
        "most = min(self._limit, left, room)",
        "most = min(self._limit, left)",
        ["test_catch_up_step_creates_no_more_runs_than_its_budget_allows"],
    ),
    Mutant(
        "part-of-a-gap-loses-the-rule",
        "Where a step deals with a part of a gap, what remains is old enough for the rule.",
        f"{CATCHUP}::_Step._decide",
        "min(len(old) - keep, MAX_WALKED)",
        "len(old)",
        ["test_long_outage_of_a_multi_rule_schedule_is_caught_up_in_bounded_steps"],
    ),
    Mutant(
        "one-fault-stops-all-timetables",
        "Whatever is wrong with one timetable only parks that one.",
        f"{PLANNER}::Planner._plan",
        "except Exception as error:",
        "except TimeoutError as error:",
        ["test_exception_while_planning_parks_only_that_schedule"],
    ),
    Mutant(
        "parked-timetables-move",
        "A timetable that stands still is not moved.",
        f"{CATCHUP}::plan",
        "if recurrence is None or not recurrence.moves:",
        "if recurrence is None:",
        ["test_planner_advances_only_active_schedules_that_are_due"],
    ),
    Mutant(
        "two-at-a-time-are-ready",
        "What the overlap rule holds back is not ready.",
        f"{DUTY}::Scheduler._is_held_back",
        "if waits(execution):",
        "if False:",
        ["test_occurrence_blocked_by_overlap_is_not_in_the_ready_queue"],
    ),
    Mutant(
        "edits-shorten-what-runs",
        "An execution that began before an edit keeps the timeout that it began with.",
        "cluster/dispatch/leases/tracker.py::LeaseTracker.hold",
        "timeout_ms = timeout_of(execution)",
        "timeout_ms = execution.job.timeout_ms",
        ["test_active_lease_keeps_its_timeout_after_a_job_update"],
    ),
)
