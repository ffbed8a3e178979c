"""The event stream: nothing is left out, told twice or told of what never was."""

from mutants.mutant import Mutant

HISTORY = "cluster/event_log.py"
EVENTS = "cluster/api/endpoints/events.py"
WAITING = "cluster/api/completion_waiters.py"

RULES = (
    Mutant(
        "gap-in-the-history-is-not-noticed",
        "What a snapshot covers, or came before a start, is known not to be kept.",
        f"{HISTORY}::EventLog._follow_the_state",
        "if applied != self._index:",
        "if False:",
        ["test_installing_a_snapshot_breaks_event_streams_and_reports_the_gap"],
    ),
    Mutant(
        "entry-after-a-gap-is-joined-to-the-history",
        "Each entry tells which came before it, so that a gap is no time of rest.",
        f"{HISTORY}::EventLog.on_applied",
        "if applied.previous != self._index:",
        "if False:",
        ["test_event_gap_after_a_snapshot_is_detected_even_without_an_open_stream"],
    ),
    Mutant(
        "stream-begins-with-its-entry",
        "A stream goes on behind an event, not behind or before its entry.",
        f"{HISTORY}::Reader.__init__",
        "if batch is not None and batch.entry == position.entry:",
        "if False:",
        ["test_event_stream_resumes_after_an_event_in_the_middle_of_a_log_entry"],
    ),
    Mutant(
        "what-is-gone-is-passed-over",
        "Who asks for what is not kept is told so, and does not go on with what is.",
        f"{EVENTS}::_start_position",
        "if position.entry < event_log.oldest:",
        "if False:",
        ["test_resuming_before_the_oldest_retained_event_gets_410"],
    ),
    Mutant(
        "future-position-is-not-waited-for",
        "A node that lags behind the client tells nothing twice.",
        f"{EVENTS}::_start_position",
        "if position.entry > replica.applied_index:",
        "if False:",
        ["test_event_stream_position_ahead_of_the_node_gets_not_caught_up"],
    ),
    Mutant(
        "streams-are-not-limited",
        "A node tells events to so many clients and no more.",
        f"{EVENTS}::_open",
        "if services.event_log.counts.open >= limit:",
        "if False:",
        ["test_event_stream_beyond_the_stream_limit_gets_503"],
    ),
    Mutant(
        "end-is-not-told",
        "Each end of an execution is told.",
        "cluster/state/apply/executions.py::finish",
        "store.events.moved(execution, event, execution.reason)",
        "pass",
        ["test_claim_start_and_success_each_emit_one_event"],
    ),
    Mutant(
        "retry-is-an-end",
        "Who waits for the end of an execution is not told of a retry.",
        f"{WAITING}::CompletionWaiters.on_applied",
        "state in TERMINAL or what in _GONE",
        "True",
        ["test_waiting_read_ignores_a_retry_and_returns_at_once_for_a_finished_execution"],
    ),
)
