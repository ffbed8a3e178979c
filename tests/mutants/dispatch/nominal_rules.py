"""Which times a timetable names: changes of clocks, unions, exclusions, bounded searches."""

from mutants.mutant import Mutant

CRON_TIMES = "cluster/schedule/cron/fire_times.py"
EXCLUSIONS = "cluster/schedule/exclusions.py"
RULES_OF_ONE = "cluster/schedule/rules.py"
TIMETABLE = "cluster/schedule/timetable.py"
ZONES = "cluster/schedule/zones.py"

RULES = (
    Mutant(
        "gap-swallows-a-fire",
        "A fixed time that clocks leap over fires right after the gap.",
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
        "silent-in-the-second-copy",
        "What follows the clock fires in both copies of a repeated hour.",
        f"{CRON_TIMES}::wall_from",
        "not expression.is_wildcard and repeats(period)",
        "repeats(period)",
        ["test_wildcard_cron_fires_in_both_copies_of_a_repeated_dst_hour"],
    ),
    Mutant(
        "makes-up-for-a-correction",
        "Nothing is made up for when a zone leaps over a day.",
        f"{CRON_TIMES}::skips",
        "<= _MAX_DST_SHIFT_S",
        "<= 30 * 3600",
        ["test_cron_does_not_make_up_for_a_day_that_its_time_zone_skipped"],
    ),
    Mutant(
        "next-may-be-past",
        "The next time is later than the one that was asked about.",
        f"{TIMETABLE}::first_after",
        "if found <= after_ms:",
        "if False:",
        ["test_next_fire_time_that_does_not_advance_raises_an_error"],
    ),
    Mutant(
        "walk-may-stand-still",
        "Each time of a walk is later than the one before.",
        f"{TIMETABLE}::_times",
        "if at_ms <= latest_ms:",
        "if False:",
        ["test_next_fire_time_that_does_not_advance_raises_an_error"],
    ),
    Mutant(
        "search-looks-on",
        "A search among exclusions makes a bounded number of looks.",
        f"{TIMETABLE}::_times",
        "cost.count > MAX_WALK_COST and found",
        "cost.count > 99 * MAX_WALK_COST and found",
        ["test_schedule_walk_with_pathological_exclusions_does_bounded_work"],
    ),
    Mutant(
        "search-looks-through-all-time",
        "A search among exclusions ends within the horizon of cron expressions.",
        f"{TIMETABLE}::_times",
        "at_ms - first_covered_ms > HORIZON_MS",
        "False",
        ["test_exclusions_that_cover_everything_end_the_search_with_bounded_work"],
    ),
    Mutant(
        "walks-what-is-excluded",
        "What an exclusion covers is left in one leap.",
        f"{TIMETABLE}::_times",
        "if read_on > _MAX_EXCLUDED_STEPS:",
        "if False:",
        ["test_long_excluded_period_is_skipped_with_few_lookups"],
    ),
    Mutant(
        "union-names-a-time-twice",
        "Equal times of two rules are one.",
        f"{TIMETABLE}::_deduplicated",
        "if at_ms != latest:",
        "if True:",
        ["test_time_produced_by_two_rules_fires_once"],
    ),
    Mutant(
        "start-is-left-out",
        "A timetable's start itself counts.",
        f"{TIMETABLE}::bounds",
        "timetable.start_ms - 1",
        "timetable.start_ms",
        ["test_schedule_start_and_until_are_inclusive"],
    ),
    Mutant(
        "dates-by-utc",
        "An exclusion's days are those of its own zone.",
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
        "leaps-over-what-is-shown-again",
        "Near a change, clocks may show again what they showed: no leap goes over it.",
        f"{ZONES}::OffsetPeriod.until",
        "if self.end_s - instant_s < _MAX_SHIFT_S:",
        "if False:",
        ["test_offset_period_skips_ahead_without_passing_the_target_local_time"],
    ),
)
