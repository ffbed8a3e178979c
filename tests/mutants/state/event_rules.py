"""The event stream: no event is missing, repeated or invented."""

from mutants.mutant import Mutant

HISTORY = "cluster/derived/event_log.py"
EVENTS = "cluster/api/endpoints/events.py"
WAITING = "cluster/services/completion_waiters.py"

RULES = (
    Mutant(
        "event-gap-is-not-noticed",
        "Events that a snapshot or a restart skipped are known to be missing.",
        f"{HISTORY}::EventLog._follow_the_state",
        "if applied != self._index:",
        "if False:",
        ["test_installing_a_snapshot_breaks_event_streams_and_reports_the_gap"],
    ),
    Mutant(
        "entry-hides-an-event-gap",
        "Each entry names its predecessor, so a gap is not mistaken for an idle period.",
        f"{HISTORY}::EventLog.on_entry",
        "if applied.previous != self._index:",
        "if False:",
        ["test_event_gap_after_a_snapshot_is_detected_even_without_an_open_stream"],
    ),
    Mutant(
        "stream-resumes-at-an-entry",
        "A stream resumes right after an event, even in the middle of an entry.",
        f"{HISTORY}::EventReader.__init__",
        "if batch is not None and batch.entry == position.entry:",
        "if False:",
        ["test_event_stream_resumes_after_an_event_in_the_middle_of_a_log_entry"],
    ),
    Mutant(
        "missing-events-are-skipped",
        "A request for events that are no longer retained gets an error.",
        f"{EVENTS}::_start_position",
        "if position.entry < event_log.oldest:",
        "if False:",
        ["test_resuming_before_the_oldest_retained_event_gets_410"],
    ),
    Mutant(
        "future-position-is-not-waited-for",
        "A node that lags behind the client sends no event twice.",
        f"{EVENTS}::_start_position",
        "if position.entry > replica.applied_index:",
        "if False:",
        ["test_event_stream_position_ahead_of_the_node_gets_not_caught_up"],
    ),
    Mutant(
        "streams-are-not-limited",
        "The number of event streams of a node is limited.",
        f"{EVENTS}::_open",
        "if services.event_log.counts.open >= limit:",
        "if False:",
        ["test_event_stream_beyond_the_stream_limit_gets_503"],
    ),
    Mutant(
        "finish-emits-no-event",
        "Every end of an execution emits an event.",
        "cluster/state/apply/executions.py::finish",
        "store.events.moved(execution, event, execution.reason)",
        "pass",
        ["test_claim_start_and_success_each_emit_one_event"],
    ),
    Mutant(
        "retry-is-an-end",
        "A retry does not wake a request that waits for the execution to finish.",
        f"{WAITING}::CompletionWaiters.on_entry",
        "state in TERMINAL or what in _GONE",
        "True",
        ["test_waiting_read_ignores_a_retry_and_returns_at_once_for_a_finished_execution"],
    ),
)
