"""A wait for a schedule's time reveals nothing about a queue that the API key may not use."""

from mutants.mutant import Mutant

LIMITED = ["test_a_limited_key_neither_waits_for_nor_sees_a_schedule_of_another_queue"]

RULES = (
    Mutant(
        "any-key-waits-for-any-schedule",
        "A limited key cannot wait for a schedule of another queue.",
        "cluster/api/endpoints/durable/awaited_times.py::_find_schedule",
        "call.named_job(name)",
        "state.named(name)",
        LIMITED,
    ),
    Mutant(
        "awaited-schedule-is-named-to-any-key",
        "A limited key is not told which schedule of another queue a run waits for.",
        "cluster/api/views/durable.py::_as_shown",
        "awaited_time=None, ",
        "",
        LIMITED,
    ),
)
