"""Rules of deadlines, and of pausing one execution."""

from mutants.mutant import Mutant

APPLY = "cluster/state/apply"
CALL_RUNNER = "client/durable/methods/call_runner.py::CallRunner"

RULES = (
    Mutant(
        "deadline-cancels-early",
        "No execution is cancelled before its deadline.",
        f"{APPLY}/deadlines.py::cancel_if_overdue",
        " <= store.log_time_ms",
        "",
        ["test_job_is_not_cancelled_before_its_deadline"],
    ),
    Mutant(
        "attempt-starts-after-the-deadline",
        "No attempt starts after the deadline.",
        f"{APPLY}/leases.py::_lease",
        "store.deadlines.times and",
        "False and",
        ["test_no_attempt_starts_after_the_deadline"],
    ),
    Mutant(
        "replay-has-no-deadline",
        "A replay starts the deadline again.",
        f"{APPLY}/dead_letters.py::_reopen",
        "tables.start_deadline(store, execution)",
        "pass",
        ["test_restart_keeps_the_deadline_and_a_replay_starts_it_again"],
    ),
    Mutant(
        "deadline-relabels-a-cancellation",
        "A job that a user has cancelled does not miss its deadline.",
        f"{APPLY}/cancellation.py::cancel",
        "store.deadlines.discard(execution)",
        "pass",
        ["test_deadline_does_not_change_an_earlier_cancellation"],
    ),
    Mutant(
        "missed-deadline-is-no-failure",
        "A missed deadline counts as a failure.",
        "cluster/state/model/records.py::has_failed",
        " or (state is _CANCELLED and execution.missed_deadline)",
        "",
        ["test_missed_deadline_is_a_failure_of_its_schedule"],
    ),
    Mutant(
        "paused-execution-is-leased",
        "A paused execution gets no lease.",
        f"{APPLY}/leases.py::_lease",
        "execution.is_paused or",
        "False or",
        ["test_paused_execution_gets_no_lease_even_if_a_message_wakes_it"],
    ),
    Mutant(
        "pause-blocks-the-cleanup",
        "A cancellation ends a pause.",
        f"{APPLY}/cancellation.py::cancel",
        "tables.end_pause(store, execution)",
        "pass",
        ["test_cancellation_ends_a_pause_so_that_the_cleanup_runs"],
    ),
    Mutant(
        "paused-job-is-delivered",
        "An execution that is paused before it is due is not delivered.",
        "cluster/dispatch/claims/lease_ahead.py::LeaseAhead.still_wanted",
        "execution.is_paused or",
        "False or",
        ["test_job_paused_after_lease_ahead_is_not_delivered"],
    ),
    Mutant(
        "paused-run-begins-a-step",
        "A paused run begins no further durable call.",
        f"{CALL_RUNNER}._should_hand_over",
        ' or handover == "paused"',
        "",
        ["test_pause_between_checkpoints_stops_even_the_first"],
    ),
    Mutant(
        "paused-run-leaves-its-wait",
        "A run that was paused while it waited in its worker does not go on.",
        f"{CALL_RUNNER}._settle",
        "while self._should_hand_over(call, blocking):",
        "while False:",
        ["test_run_that_waits_in_its_worker_does_not_go_on_while_paused"],
    ),
)
