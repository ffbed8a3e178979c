"""A wait or a rule for one of a schedule's times is decided by that time's latest run alone."""

from mutants.mutant import Mutant

OUTCOME = "cluster/state/model/awaited_times.py::outcome_of_time"
WAITERS = "cluster/state/apply/durable/waiters.py"
DONE_BY = "cluster/health/done_by.py"

RULES = (
    Mutant(
        "a-wait-ends-before-its-day",
        "A wait for a time goes on while that time has no run.",
        OUTCOME,
        "_ENDED if job.recurrence.ended else None",
        "_ENDED",
        ["test_a_wait_begins_long_before_its_run_exists_and_names_it"],
    ),
    Mutant(
        "a-wait-misses-a-repeat-of-its-day",
        "A wait for a time ends with a repeat of that time, which has another id.",
        f"{WAITERS}::execution_ended",
        "time_of(ended)",
        "ended.nominal_ms",
        ["test_a_wait_gets_the_latest_run_of_a_day_that_is_run_again"],
    ),
    Mutant(
        "a-wait-outlasts-its-schedule",
        "The end of a schedule fails the waits for its times that have no run.",
        f"{WAITERS}::review_times",
        "call.awaited_time is not None",
        "False",
        ["test_the_end_of_the_schedule_fails_its_waits"],
    ),
    Mutant(
        "a-deadline-is-in-utc",
        "The time of day of a rule is that of the schedule's zone.",
        f"{DONE_BY}::daily",
        'job.timetable.time_zone or "UTC"',
        '"UTC"',
        ["test_a_failed_day_is_reported_at_its_hour_through_changes_of_the_clocks"],
    ),
)
