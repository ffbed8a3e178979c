"""Divides the suite into phases. `make test-NAME` runs one, through `pytest --phase NAME`."""

PHASES = {
    "smoke": (
        "integration/client/test_client_live.py",
        "integration/client/test_worker_command.py",
        "integration/ui/test_durable_page.py",
    ),
    "load": (
        "integration/bench/test_bench_",
        "integration/bench/test_chaos.py",
        "integration/bench/test_demo.py",
        "integration/bench/test_hangups.py",
        "integration/client/test_worker_memory.py",
        "integration/cluster/test_large_values_memory.py",
        "integration/cluster/test_operation.py::test_overload_rejects",
        "project/test_distribution.py",
    ),
    "realtime": (
        "integration/",
        "compatibility/transcripts/",
        "compatibility/test_released_data.py",
        "mutants/test_mutants.py::test_runner_",
    ),
    # These may get no CPU time for minutes, so they must never wait or read a clock.
    "background": (
        "project/test_alert_rules.py",
        "project/test_compiled_wheel.py",
        "project/test_growth_work.py",
        "properties/test_buckets_model.py",
        "properties/test_catchup_model.py",
        "properties/test_core_interpreted.py",
        "properties/test_cron_model.py",
        "properties/test_ready_",
        "properties/test_state_model.py",
        "properties/test_timetable_model.py",
        "properties/test_wheel_model.py",
        "properties/test_workflow_model.py",
        "simulation/",
        "unit/cluster/dispatch/test_dispatch_nights.py",
    ),
    "virtual": ("",),
}
"""Prefixes of `PATH::TEST`, with the path below `tests/`. A test is in the first that matches."""

WITH_REAL_PROCESSES = ("smoke", "load", "realtime")


def phase_of(name: str) -> str:
    """Return the phase of a test."""
    return next(phase for phase, prefixes in PHASES.items() if name.startswith(prefixes))


def phases_in(path: str) -> set[str]:
    """Return the phases that a file may have tests of."""
    some_tests = {
        phase
        for phase, prefixes in PHASES.items()
        if any(prefix.startswith(f"{path}::") for prefix in prefixes)
    }
    return some_tests | {phase_of(path)}
