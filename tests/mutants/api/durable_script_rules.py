"""Rules of the durable calls of shell scripts."""

from mutants.mutant import Mutant

RULES = (
    Mutant(
        "script-continues-after-a-suspension",
        "A script whose execution suspends runs no further command, and no trap.",
        "client/runners/process_group.py::ProcessGroup.kill",
        "signal.SIGKILL",
        "signal.SIGTERM",
        ["test_a_wait_stops_a_script_that_ignores_errors_and_signals"],
    ),
    Mutant(
        "script-continues-without-its-worker",
        "A script whose worker is gone does not get past a durable call.",
        "client/cli/commands/durable.py::_kill_script",
        "os.killpg(session, signal.SIGKILL)",
        "pass",
        ["test_a_script_whose_worker_is_gone_does_not_get_past_a_call"],
    ),
    Mutant(
        "script-stores-a-failed-command",
        "The output of a checkpoint's command is stored only if the command succeeds.",
        "client/durable/methods/script_calls.py::ScriptCalls._checkpoint",
        "if ran.code:",
        "if False:",
        ["test_checkpoints_keep_bytes_number_repeats_and_pass_failures_on"],
    ),
)
