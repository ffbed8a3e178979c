"""Users' text cannot forge a log record or a metric, and neither grows without bound."""

from mutants.mutant import Mutant

ACTIVITY = "cluster/monitoring/queue_activity.py"

RULES = (
    Mutant(
        "log-text-is-not-escaped",
        "Text quoted in a log message cannot start a record of its own.",
        "client/logs.py::TextFormatter.format",
        "map(printable, lines)",
        "lines",
        ["test_quoted_text_cannot_forge_a_text_log_record"],
    ),
    Mutant(
        "a-flapping-peer-floods-the-log",
        "Warnings about one peer are at least the quiet period apart.",
        "cluster/monitoring/connectivity.py::_Outages.lost",
        "now_s + QUIET_S",
        "now_s",
        ["test_a_flapping_peer_is_logged_once_per_quiet_period"],
    ),
    Mutant(
        "every-queue-gets-a-label",
        "The number of values of the queue label is bounded.",
        f"{ACTIVITY}::QueueActivity._admit",
        "len(self._labelled) >= LABELLED_QUEUES",
        "False",
        ["test_queues_beyond_the_label_limit_are_counted_under_one_shared_label"],
    ),
)
