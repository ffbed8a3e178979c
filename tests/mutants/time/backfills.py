"""A backfill runs each time once, keeps to its line, and costs its schedule no run."""

from mutants.mutant import Mutant

PLAN = "cluster/history/backfill_plan.py"
BACKFILLS = "cluster/state/apply/backfills.py"
EXECUTIONS = "cluster/state/apply/executions.py"
LINES = "cluster/state/model/timetables.py"
OVERLAP = "cluster/state/apply/overlap.py"
NO_SKIP = "test_backfill_makes_no_run_skip_although_it_delays_several"
PERIODS = "test_again_repeats_each_ended_day_with_a_new_key_and_its_own_period"
CANCELLED = "test_cancelled_days_run_and_days_that_have_succeeded_do_not"
FAILURE = "test_old_day_does_not_clear_a_failure_and_the_latest_does"

RULES = (
    Mutant(
        "backfill-repeats-a-success",
        "Without `again`, a time that has succeeded does not run.",
        f"{PLAN}::_is_repeated",
        "again and run.state in TERMINAL",
        "run.state in TERMINAL",
        [CANCELLED],
    ),
    Mutant(
        "backfill-leaves-cancelled-times",
        "A backfill runs a time whose latest run was cancelled.",
        f"{PLAN}::_is_repeated",
        "run.state is ExecutionState.CANCELLED",
        "False",
        [CANCELLED],
    ),
    Mutant(
        "cancelled-repeat-undoes-a-success",
        "A repeat that never began leaves its time as it was.",
        "cluster/state/model/backfills.py::_record_end",
        "time_ms != run.nominal_ms or ",
        "",
        [CANCELLED],
    ),
    Mutant(
        "active-time-gets-a-repeat",
        "An active time gets no second run.",
        f"{BACKFILLS}::_add_runs",
        "active_run(recurrence, time_ms) or ",
        "",
        ["test_time_that_a_replay_has_made_active_gets_no_repeat"],
    ),
    Mutant(
        "repeat-takes-a-used-id",
        "A repeat gets no id that a trigger has had.",
        f"{BACKFILLS}::_refusal",
        "for _, nominal_ms in operation.repeats:",
        "for _, nominal_ms in operation.repeats[:0]:",
        ["test_repeat_is_refused_an_id_that_a_trigger_has_taken"],
    ),
    Mutant(
        "repeat-takes-a-scheduled-time",
        "A repeat's id is no time of its timetable.",
        f"{PLAN}::_free_ids",
        "nominal_ms == scheduled_ms",
        "False",
        ["test_repeat_does_not_take_the_id_of_a_scheduled_time"],
    ),
    Mutant(
        "repeat-succeeds-for-its-id",
        "A repeat's success counts for its time, so the next run leaves no gap.",
        f"{EXECUTIONS}::_leave_line",
        "time_of(execution)",
        "execution.nominal_ms",
        [PERIODS],
    ),
    Mutant(
        "backfilled-time-is-caught-up",
        "A time that a backfill has run in a pause is not caught up too.",
        "cluster/state/apply/timetables.py::_create_occurrences",
        "nominal_ms in recurrence.backfills.ended",
        "False",
        ["test_day_that_is_backfilled_in_a_pause_is_not_caught_up_too"],
    ),
    Mutant(
        "backfill-makes-a-run-skip",
        "A run that a backfill delays makes no other run skip.",
        f"{OVERLAP}::_resolve_overlap",
        "rule = BUFFER_ALL",
        "pass",
        [NO_SKIP],
    ),
    Mutant(
        "backfill-goes-before-due-runs",
        "A backfilled run that has not begun yields to the due runs.",
        f"{LINES}::place_in_line",
        "level >= YIELDING_BACKFILLS",
        "False",
        [NO_SKIP],
    ),
    Mutant(
        "backfill-waits-for-the-planned-run",
        "A backfill does not wait for a run that is yet to come.",
        f"{LINES}::place_in_line",
        "_is_upcoming(execution)",
        "False",
        [NO_SKIP],
    ),
    Mutant(
        "backfill-at-once-loses-its-order",
        "Only the first `at_once` of the backfilled runs may begin.",
        f"{LINES}::_waits_in_own_line",
        "is_ahead(last, run, level)",
        "False",
        ["test_only_the_first_runs_of_at_once_wait_for_a_worker"],
    ),
    Mutant(
        "backfilled-time-stays-the-latest",
        "A later run ends a backfilled time's effect on health, also if it was leased ahead.",
        "cluster/state/apply/timetables.py::_pass_backfills",
        "has_run and passed_ms > backfills.latest_ms",
        "False",
        ["test_backfilled_day_is_no_longer_the_latest_after_the_next_run"],
    ),
    Mutant(
        "old-time-affects-health",
        "Only the backfill of the latest time affects health.",
        "cluster/state/model/backfills.py::affects_health",
        "level < YIELDING_BACKFILLS",
        "True",
        [FAILURE],
    ),
)
