"""Nominal times: daylight saving changes, unions, exclusions and bounded searches."""

from mutants.mutant import Mutant

CRON_TIMES = "cluster/schedule/cron/fire_times.py"
TIMETABLE = "cluster/schedule/timetable.py"
EXCLUSIONS = "cluster/schedule/exclusions.py"
RULES_OF_ONE = "cluster/schedule/rules.py"
ZONES = "cluster/schedule/zones.py"

RULES = (
    Mutant(
        "dst-gap-swallows-a-fire",
        "A fixed time in a daylight saving gap fires right after the gap.",
        f"{CRON_TIMES}::fires_after_gap",
        "missing is not None and missing < period.start_s + period.offset_s",
        "False",
        ["test_cron_times_in_a_dst_gap_fire_once_right_after_the_gap"],
    ),
    Mutant(
        "fires-in-both-copies",
        "A fixed time fires in the first copy of a repeated hour only.",
        f"{CRON_TIMES}::wall_from",
        "not expression.is_wildcard and repeats(period)",
        "False",
        ["test_fixed_cron_time_in_a_repeated_dst_hour_fires_only_the_first_time"],
    ),
    Mutant(
        "wildcard-skips-the-repeated-hour",
        "A wildcard expression fires in both copies of a repeated hour.",
        f"{CRON_TIMES}::wall_from",
        "not expression.is_wildcard and repeats(period)",
        "repeats(period)",
        ["test_wildcard_cron_fires_in_both_copies_of_a_repeated_dst_hour"],
    ),
    Mutant(
        "skipped-day-is-made-up",
        "A day that a time zone skips is not made up for.",
        f"{CRON_TIMES}::skips",
        "<= _MAX_DST_SHIFT_S",
        "<= 30 * 3600",
        ["test_cron_does_not_make_up_for_a_day_that_its_time_zone_skipped"],
    ),
    Mutant(
        "next-may-be-past",
        "The next time is later than the given time.",
        f"{TIMETABLE}::first_after",
        "if found <= after_ms:",
        "if False:",
        ["test_next_fire_time_that_does_not_advance_raises_an_error"],
    ),
    Mutant(
        "walk-does-not-advance",
        "Each time of a walk is later than the one before.",
        f"{TIMETABLE}::_times",
        "if at_ms <= latest_ms:",
        "if False:",
        ["test_next_fire_time_that_does_not_advance_raises_an_error"],
    ),
    Mutant(
        "union-fires-a-time-twice",
        "A time that two rules produce fires once.",
        f"{TIMETABLE}::union_times",
        "(at_ms for at_ms, _ in groupby(merged))",
        "merged",
        ["test_time_produced_by_two_rules_fires_once"],
    ),
    Mutant(
        "start-is-left-out",
        "A schedule's start time is inclusive.",
        f"{TIMETABLE}::bounds",
        "timetable.begins_ms - 1",
        "timetable.begins_ms",
        ["test_schedule_start_and_until_are_inclusive"],
    ),
    Mutant(
        "excluded-dates-use-utc",
        "Excluded dates are in their own time zone.",
        f"{EXCLUSIONS}::coverage_at",
        "wall = instant_s + period.offset_s",
        "wall = instant_s",
        [
            "test_excluded_dates_use_their_own_time_zone",
            "test_excluded_date_has_its_true_length_on_a_dst_change",
        ],
    ),
    Mutant(
        "fires-before-the-anchor",
        "An interval begins at its anchor.",
        f"{RULES_OF_ONE}::_first_of_every",
        "if after_ms < every.anchor_ms:",
        "if False:",
        ["test_interval_counts_exact_milliseconds_from_its_anchor"],
    ),
    Mutant(
        "search-skips-a-repeated-hour",
        "Near an offset change, a search does not skip local times that may repeat.",
        f"{ZONES}::OffsetPeriod.until",
        "if self.end_s - instant_s < _MAX_SHIFT_S:",
        "if False:",
        ["test_offset_period_skips_ahead_without_passing_the_target_local_time"],
    ),
    Mutant(
        "copy-is-for-the-present",
        "A rerun or a continuation is for the time of its original.",
        "cluster/api/endpoints/triggers.py::in_place_of",
        "scheduled_of(original)",
        "None",
        ["test_children_and_copies_are_for_the_day_of_their_run"],
    ),
    Mutant(
        "step-passes-no-time-on",
        "The children of a step are for the time of its run.",
        "cluster/state/apply/workflows/steps.py::_release",
        "subgraph.workflow.scheduled",
        "None",
        ["test_steps_their_children_and_endings_have_the_day_of_a_copy"],
    ),
    Mutant(
        "success-forgets-its-period",
        "A run that has succeeded keeps its previous success, for a rerun.",
        "cluster/state/apply/executions.py::_leave_line",
        "store.level < feature_levels.SCHEDULED_TIMES",
        "True",
        ["test_the_rerun_that_a_refused_retry_advises_is_for_that_day"],
    ),
    Mutant(
        "command-gets-the-time-of-its-copy",
        "A command or a webhook gets the time that a copy is for.",
        "cluster/api/views/executions.py::with_schedule",
        "scheduled.time_ms if step is None else delivery.nominal_ms",
        "delivery.nominal_ms",
        ["test_a_command_gets_the_day_of_a_run_in_the_archive"],
    ),
    Mutant(
        "pinned-run-gets-another-timeout",
        "A pinned run keeps the timeout of its own version.",
        "cluster/state/apply/dead_letters.py::_reopen",
        " and not execution.version",
        "",
        ["test_other_retries_keep_their_timeout"],
    ),
)
