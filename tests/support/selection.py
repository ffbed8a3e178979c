"""A pytest plugin that selects tests by tier and by phase.

The tier says which command runs a test: `make test` (quick), `.ci/run` (ci) or `make release-check`
(release). Each command also runs the tiers before its own. The phase says how a test is run.

The tables hold prefixes of `PATH::TEST`, with the path below `tests/`. The longest match wins.
A test that is marked `slow` is in the tier `ci` at least.

As a script, it takes pytest's arguments, and succeeds if they name only quick tests. That tells
`make test TESTS=…` whether the extra `test` is enough.
"""

import argparse
import sys
from collections import Counter
from pathlib import Path

import pytest

from support import programs

TESTS = Path(__file__).resolve().parents[1]


def _in(directory, names):
    """Return the prefixes of the files `test_NAME…` in a directory."""
    return [f"{directory}/test_{name}" for name in names.split()]


def _of(file, names):
    """Return the prefixes of the tests `test_NAME…` in a file."""
    return [f"{file}::test_{name}" for name in names.split()]


def _of_client(*prefixes):
    return [f"unit/client/{prefix}" for prefix in prefixes]


TIERS = {
    # These need only the extra `test`, and no program but Python and make.
    "quick": (
        *("compatibility/golden/", "cost/", "raft/", "unit/"),
        *_in("project", "docs field_order programs settings_reference"),
        *_in("properties", "fifo identity job_map state_sizes task_arguments"),
        *_in("unit/client/durable", "durable_calls durable_failures first patches"),
        *_in("unit/client/hooks", "around_run headers"),
        *_in("unit/client/tasks", "app enqueue job_handles sensitive task_results task_signatures"),
        *_in("unit/client/testing", "inline_clusters virtual_cluster"),
        *_in("unit/client/worker", "worker.py worker_prefetch worker_timeouts"),
        "integration/client/test_client_live.py::test_worker_survives_the_death_of_the_leader",
        "unit/cluster/api/durable/test_durable_limited_keys",
    ),
    "ci": (
        "",
        *("unit/client/agents/", "unit/client/durable/", "unit/client/hooks/"),
        *("unit/client/store/", "unit/client/tasks/", "unit/client/testing/"),
        *("unit/client/worker/", "unit/cluster/api/durable/"),
        *_in("raft", "raft_random raft_scenarios raft_schedules"),
        "raft/storage/test_raft_space.py::test_disks_that_fill_under_load",
        "raft/test_raft_membership.py::test_nothing_is_lost_when_disks_are_wiped",
        "raft/test_raft_reads.py::test_strong_read_on_any_node",
        "unit/cluster/api/endpoints/test_http_keys.py::test_creates_retried_across_leader",
        "unit/cluster/dispatch/test_dispatch_queues.py::test_random_operations",
        *_in("unit/bench", "bench_figures"),
        *_in("unit/client/api", "public_surface"),
        *_in("unit/client/cli", "cli_help"),
        *_in("unit/client/deploy_check", "random_programs replayed_runs"),
        *_in("unit/client/hosting", "periodic_tasks schedules_follow_code version_in_charge"),
        *_in("unit/cluster", "stuck_causes"),
        *_in("unit/cluster/api/auth", "auth_every_endpoint sensitive_every_endpoint"),
        *_in("unit/cluster/api/endpoints", "http_numbers"),
        *_in("unit/cluster/archive", "archive_retention archive_search state_archived_letters"),
        *_in("unit/cluster/archive", "shared_resources"),
        *_in("unit/cluster/state", "transitions"),
        *_in("simulation", "simulation_loop simulation_stalled_follower limit_ledger"),
        "simulation/test_simulation_liveness.py::test_jobs_finish",
        "simulation/test_simulation_seeds.py::test_simulation_seeds_violate_no_guarantee",
        *_in("integration/api", "http_cluster http_conformance https_live"),
        *_in("integration/apps", "django_example site_outage tutorial"),
        *_of("integration/apps/test_django_without_outbox.py", "jobs_follow_transactions_on_sq"),
        *_in("integration/client", "client_conformance client_live client_secure durable_cancel"),
        *_in("integration/client", "fencing_postgres store_commands"),
        *_of("integration/client/test_stopped_workers.py", "processes_of_an_attempt"),
        *_of("integration/client/test_room_waits_live.py", "a_blocking_enqueue"),
        *_of("integration/client/test_worker_surroundings.py", "no_job_of a_segmentation app_run"),
        *_of("integration/client/test_jobs_of_threads.py", "a_shared_thread a_pool_of_processes"),
        "integration/client/test_keys_apart.py::test_jobs_of_one_key_never_overlap",
        *_in("integration/client", "worker_command worker_live worker_signals"),
        *_in("integration/cluster", "backup_live cluster_failures cluster_recover raft_tls"),
        *_in("integration/deployment", "deployment_files readiness"),
        "integration/deployment/test_growing.py::test_emptied_first_node_with_its_original_file",
        *_in("integration/directory", "readme grow_command first_imports"),
        *_of("integration/directory/test_forked_archive.py", "it_holds one_that_dies"),
        *_of("integration/directory/test_addresses.py", "worker_command_and job_just_before"),
        *_of("integration/directory/test_app_run.py", "run_does"),
        *_of("integration/directory/test_directory_commands.py", "web_ui_opens_only commands_work"),
        *_of("integration/directory/test_directory_disks.py", "git_adds folder_"),
        *_of(
            "integration/directory/test_directory_node.py",
            "only_a_directory twenty_processes idle_client newer_client long_path settings_apply",
        ),
        *_of("integration/directory/test_directory_node.py", "node_of_a_deleted_directory_ack"),
        *_of("integration/directory/test_lazy_programs.py", "a_replay a_worker"),
        *_of("integration/directory/test_program_workers.py", "worker_outlives"),
        *_of("integration/directory/test_script_names.py", "namesake"),
        *_of("integration/directory/test_small_products.py", "readme_example"),
        *_in("integration/outbox", "outbox_adapters"),
        *_in("integration/transactions", "transaction_libraries"),
        *_of("integration/ui/test_every_action.py", "common_action"),
    ),
    "release": (
        *("hosts/", "integration/", "simulation/", "windows/"),
        "mutants/test_mutants.py::test_mutant_runner_",
        "mutants/test_mutants.py::test_patch_that_uses_a_stale_name",
        "mutants/test_mutants.py::test_runner_",
        *_in("project", "alert_rules compiled_wheel distribution growth_work"),
        *_in("properties", "catchup_model core_interpreted cron_model"),
        *_in("properties", "state_model timetable_model workflow_model"),
        *_in("properties", "replay task_round_trips"),
        *_of("properties/test_schedule_life_model.py", "seeded_ random_life"),
        "properties/test_deploy_model.py::test_seeded_",
        "properties/test_past_times_model.py::test_seeded_",
        *_in("unit/cluster/dispatch", "dispatch_nights"),
        "unit/cluster/bulk/test_reactions_on_nodes.py::test_bulk_cancel_of_100_000",
        # Slow tests of features that cheaper tests also use.
        *_of("raft/test_raft_scenarios.py", "every_set_of_one_way_cuts damage_to_any_file"),
        "integration/cluster/test_backup_live.py::test_the_restore_bench",
        "compatibility/golden/test_golden.py::test_tracked_state_size",
        *_of("compatibility/live_data/test_generated_tasks.py", "1000_ 300_ some_"),
        *_in("unit/client/agents", "langgraph openai_agents pydantic_ai"),
        "unit/client/agents/test_deploys.py::test_an_incompatible_deploy_fails_until",
        "unit/client/durable/test_foreign_time_limits.py::test_a_limit_that_has_passed_ends",
        "unit/client/store/test_store_outages.py::test_small_jobs_go_on",
        *_of("unit/client/worker/test_gathered_claims.py", "backlog_ child_and_its next_step"),
        "unit/cluster/archive/test_dead_holds.py::test_held_keys_agree_with_their_model",
        "unit/cluster/api/durable/test_durable_archive_copy.py::test_a_full_table_and_mailbox",
        "unit/cluster/api/durable/test_released_memory.py::test_a_node_frees_the_values",
        "unit/cluster/state/test_state_outage.py::test_retries_after_a_mass_failure",
        # These start many processes, or wait in real time.
        "project/test_samples.py::test_samples_run",
        "unit/client/access/test_name_lookups.py::test_long_poll_has_its_whole_time",
        *_in("unit/client/store", "aws_endpoints"),
        *_of("unit/client/testing/test_guards.py", "django_fails pytest_fails"),
        *_in("unit/client/testing", "pytest_plugin"),
        *_in("unit/client/worker", "worker_kinds"),
        # These need other versions of Python.
        "unit/client/durable/test_introspection.py",
    ),
}

PHASES = {
    # In virtual time, on all CPUs.
    "virtual": ("",),
    # With real nodes. These wait much of the time, and the tests of a file often share a cluster.
    "realtime": (
        "compatibility/stored_values/",
        "compatibility/test_released_data.py",
        "compatibility/transcripts/",
        "integration/",
    ),
    # These keep the CPUs busy, and run on the compiled core.
    "load": (
        "integration/bench/test_bench_",
        "integration/bench/test_chaos.py",
        "integration/bench/test_demo.py",
        "integration/bench/test_hangups.py",
        "integration/client/test_worker_memory.py",
        "integration/cluster/test_large_values_memory.py",
        "integration/cluster/test_operation.py::test_overload_rejects",
        "project/test_compiled_wheel.py",
        "project/test_distribution.py",
    ),
    # These boot systemd, build the image and mount disks, in the sandbox of `make test-hosts`.
    "hosts": ("hosts/",),
}

NEEDS_LINUX = {
    "reads /proc": (
        *_in("integration/client", "store_memory worker_faults worker_live worker_memory"),
        *_in("integration/client", "held_gil worker_surroundings"),
        *_in("integration/cluster", "archive_live forked_nodes large_values_memory memory_live"),
        *_in("integration/cluster", "open_files_live"),
        *_in("unit/client/runners", "runner_command"),
        "integration/bench/",
        "integration/directory/",
        "project/test_suite.py::test_stalls_reach",
        "unit/cluster/test_node_memory.py::test_freed_large_buffers",
    ),
    "notifies systemd": _in("integration/deployment", "readiness"),
    "gives a process a terminal": _in("integration/cluster", "node_hangup"),
    "uses timerfd": _in("unit/cluster/runtime", "timerfd"),
    "uses fdatasync": ("raft/storage/test_raft_corruption.py::test_real_disk_errors",),
    "uses loopback addresses other than 127.0.0.1": (
        "unit/client/access/test_one_url.py",
        "unit/cluster/http/test_http_server.py::test_connections_are_limited_per_peer",
    ),
    "uses namespaces": (
        *_in("integration/deployment", "backup_files containers hosting_platform"),
        *_in("integration/deployment", "ipv6 name_servers"),
        "integration/deployment/test_load_balancers.py::test_reload_follows",
    ),
}
"""Tests that are skipped on other systems, by the reason."""

NEEDS_UNIX = {
    "runs shell commands": _of_client(
        "runners/test_runner_command.py",
        "runners/test_runner_jobs.py::test_runner_gets_only_the_tasks",
        "cli/test_cli_worker.py::test_worker_command_exits_when_its_queue",
    ),
    "sends itself a signal": _of_client(
        "api/test_client_shared_requests.py::test_only_the_main_thread_raises",
        "api/test_client_shared_requests.py::test_the_outcome_is_unknown_if_an_interrupted",
        "worker/test_worker.py::test_run_ends_quietly_on_a_signal",
        "worker/test_worker.py::test_second_signal_ends",
    ),
    "forks": _of_client(
        "access/test_name_lookups.py::test_forked_child",
        "api/test_client_shared_requests.py::test_a_forked_child",
        "api/test_failover_wait.py::test_configure_applies_to_both_forms",
    ),
    "changes the local time zone": _of_client(
        "cli/test_cli_history.py::test_date_as_a_time_filter",
        "hosting/test_start_warnings.py::test_cron_without_a_zone_is_warned_of_once_if_the_machine_has_another",
        "runners/test_runner_rules.py::test_retry_after_date_is_read_as_gmt",
        "test_logs.py::test_json_log_has_the_documented",
        "test_logs.py::test_text_log_has_the_local_time",
    ),
    "uses file descriptors or their limit": _of_client(
        "access/test_connection_settings.py::test_a_key_file_and_a_ca_file_may_be_pipes",
        "api/test_client_concurrency.py::test_waits_beyond_a_quarter",
    ),
}
"""Tests that are skipped on Windows, by the reason."""


def group_of(name, table):
    """Return the tier or the phase of a test, or of the unlisted tests of a file."""
    matches = [
        (len(prefix), group)
        for group, prefixes in table.items()
        for prefix in prefixes
        if name.startswith(prefix)
    ]
    return max(matches)[1]


def groups_in(path, table):
    """Return the tiers or the phases that a file may have tests of."""
    listed = {
        group
        for group, prefixes in table.items()
        if any(prefix.startswith(f"{path}::") for prefix in prefixes)
    }
    return listed | {group_of(path, table)}


def tier_of(name, is_slow):
    tier = group_of(name, TIERS)
    return "ci" if is_slow and tier == "quick" else tier


def selected(tier=None, above=None, phase=None):
    """Return the tiers and the phases that these options select."""
    tiers = list(TIERS)
    start = tiers.index(above) + 1 if above else 0
    stop = tiers.index(tier) + 1 if tier else None
    return set(tiers[start:stop]), {phase} if phase else set(PHASES)


def _selected_by(config):
    return selected(*map(config.getoption, ("tier", "above", "phase")))


def pytest_addoption(parser):
    parser.addoption("--tier", choices=list(TIERS), help="Run this tier and those before it.")
    parser.addoption("--above", choices=list(TIERS), help="Skip this tier and those before it.")
    parser.addoption("--phase", choices=list(PHASES), help="Run only this phase's tests.")


def pytest_configure(config):
    programs.may_install = config.getoption("tier") != "quick"


def pytest_ignore_collect(collection_path, config):
    """Skip the files and directories without selected tests. They may need more packages."""
    if collection_path.is_dir() and TESTS in collection_path.parents:
        files = collection_path.rglob("test_*.py")
    elif collection_path.match("test_*.py"):
        files = [collection_path]
    else:
        return None
    return not any(_may_have_tests(file, *_selected_by(config)) for file in files) or None


def _may_have_tests(file, tiers, phases):
    path = file.relative_to(TESTS).as_posix()
    possible = groups_in(path, TIERS)
    if "quick" in possible and "mark.slow" in file.read_text("utf-8"):
        possible.add("ci")
    return tiers & possible and phases & groups_in(path, PHASES)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    tiers, phases = _selected_by(config)
    kept, others = [], []
    for item in items:
        name = f"{item.path.relative_to(TESTS).as_posix()}::{item.name}"
        tier = tier_of(name, bool(item.get_closest_marker("slow")))
        (kept if tier in tiers and group_of(name, PHASES) in phases else others).append(item)
        for reason, prefixes in NEEDS_LINUX.items():
            if name.startswith(tuple(prefixes)):
                why = f"needs Linux: it {reason}"
                item.add_marker(pytest.mark.skipif(sys.platform != "linux", reason=why))
        for reason, prefixes in NEEDS_UNIX.items():
            if name.startswith(tuple(prefixes)):
                why = f"needs Unix: it {reason}"
                item.add_marker(pytest.mark.skipif(sys.platform == "win32", reason=why))
    config.hook.pytest_deselected(items=others)
    items[:] = kept if "virtual" in phases else _in_order_of_files(kept)


def _in_order_of_files(items):
    """Put the users of `shared_cluster` last, since it takes CPU time until the session ends.

    Otherwise large files come first, so that the parallel workers end together.
    """
    sizes = Counter(item.path for item in items)
    sharing = {item.path for item in items if "shared_cluster" in item.fixturenames}
    return sorted(items, key=lambda item: (item.path in sharing, -sizes[item.path]))


def names_only_quick_tests(arguments):
    """Judge whole files, without importing them: what they import may not be installed yet."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--tier")
    options, others = parser.parse_known_args(arguments)
    if options.tier == "quick":
        return True
    paths = [Path(argument.partition("::")[0]).resolve() for argument in others]
    # The other arguments are options and their values. Without a path, pytest runs all tests.
    paths = [path for path in paths if path.is_relative_to(TESTS)] or [TESTS]
    files = [path for path in paths if path.is_file()]
    files += [file for path in paths for file in path.rglob("test_*.py")]
    return not any(_may_have_tests(file, *selected(above="quick")) for file in files)


if __name__ == "__main__":
    sys.exit(0 if names_only_quick_tests(sys.argv[1:]) else 1)
