"""A worker keeps its leases whatever its tasks block, and leaves none to a lost claim."""

from mutants.mutant import Mutant

WATCHDOG = "client/worker/watchdog.py::Watchdog"
CLAIM = "client/api/leases.py::LeaseCalls._claim_or_withdraw"

RULES = (
    Mutant(
        "watchdog-waits-for-the-log",
        "The watchdog's heartbeats do not wait for the log.",
        "client/runtime/log_thread.py::DeferringLogger.log",
        "if calls is None:",
        "if True:",
        ["test_heartbeats_go_on_while_the_loop_and_the_log_are_blocked"],
    ),
    Mutant(
        "watchdog-waits-for-a-replacement",
        "The watchdog's heartbeats do not wait for the end of a stuck process.",
        "client/runtime/log_thread.py::defer",
        "if _of_thread.calls is None:",
        "if True:",
        ["test_heartbeats_go_on_while_the_replacement_of_a_stuck_process_hangs"],
    ),
    Mutant(
        "unanswered-heartbeat-is-not-repeated",
        "The watchdog repeats a heartbeat that the event loop does not get through.",
        f"{WATCHDOG}._finds_unanswered",
        "return bool(self._keeper.unanswered())",
        "return False",
        ["test_heartbeats_go_on_while_a_slow_report_has_the_only_connection"],
    ),
    Mutant(
        "stand-in-serves-a-stopped-worker",
        "The stand-in extends no lease of a worker that is stopped.",
        "client/worker/stand_in_main.py::Keeper._act",
        "if not processes.is_running_parent(self._settings.worker_pid):",
        "if False:",
        ["test_the_stand_in_acts_only_for_a_worker_that_is_not_stopped"],
    ),
    Mutant(
        "claim-that-the-stand-in-withdrew-runs",
        "The jobs of a claim that the stand-in may have withdrawn do not run.",
        "client/worker/stand_in.py::StandIn.note_leases",
        "return sent_ms > board.withdrawn_ms",
        "return True",
        ["test_the_jobs_of_a_claim_that_the_stand_in_has_withdrawn_are_released"],
    ),
    Mutant(
        "failed-lookup-forgets-the-addresses",
        "A connection uses a name's old addresses while its lookups fail.",
        "client/toplevel/_names.py::_Name._look_up",
        "if not isinstance(self.answer, list):",
        "if True:",
        ["test_old_addresses_serve_while_the_resolver_does_not"],
    ),
    Mutant(
        "claim-without-a-response-is-left",
        "A claim that gets no response is withdrawn.",
        CLAIM,
        "except OutcomeUnknown:",
        "except ():",
        ["test_claim_that_times_out_keeps_its_deadline_and_is_withdrawn_after_the_outage"],
    ),
    Mutant(
        "timed-out-attempt-of-a-claim-is-left",
        "An attempt that has timed out is withdrawn, even if its repeat was answered.",
        CLAIM,
        "if watch.has_timed_out and not claimed.executions:",
        "if False:",
        ["test_attempt_that_timed_out_is_withdrawn_unless_its_repeat_got_jobs"],
    ),
    Mutant(
        "claim-with-jobs-is-withdrawn",
        "A claim whose jobs have reached its caller is not withdrawn.",
        CLAIM,
        " and not claimed.executions:",
        ":",
        ["test_attempt_that_timed_out_is_withdrawn_unless_its_repeat_got_jobs"],
    ),
    Mutant(
        "worker-leaves-a-timed-out-claim",
        "A worker withdraws a claim that a frozen node may still read.",
        "client/worker/fetcher.py::Fetcher._run_claim",
        "if watch.has_timed_out and",
        "if False and",
        ["test_worker_withdraws_a_claim_that_a_frozen_node_may_still_read"],
    ),
)
