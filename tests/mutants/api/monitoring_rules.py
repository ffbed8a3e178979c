"""Users' text cannot forge a log record or a metric, and neither grows without bound."""

from mutants.mutant import Mutant

ACTIVITY = "cluster/monitoring/activity.py"

RULES = (
    Mutant(
        "a-derived-view-halts-the-node",
        "An exception in a derived view does not halt the node.",
        "cluster/derived/failures.py::_Contained.on_applied",
        "self._views.failed(self._view, error, self._drop)",
        "raise",
        ["test_view_that_fails_is_rebuilt_and_reported"],
    ),
    Mutant(
        "a-failed-view-is-kept",
        "A derived view that has raised is dropped.",
        "cluster/derived/failures.py::DerivedViews._drop",
        "drop()",
        "pass",
        ["test_view_that_fails_is_rebuilt_and_reported"],
    ),
    Mutant(
        "a-failed-rebuild-is-not-repeated",
        "A view whose rebuild fails is rebuilt again.",
        "cluster/derived/failures.py::DerivedViews._drop",
        "asyncio.get_running_loop().call_later(RETRY_S, self._drop, view, drop)",
        "pass",
        ["test_roster_that_fails_at_a_change_of_the_members_catches_up"],
    ),
    Mutant(
        "a-proposer-halts-the-node",
        "An exception in the receiver of a result does not halt the node.",
        "cluster/raft/group_commit.py::GroupCommit.on_applied",
        "self._proposer_failed(error)",
        "raise",
        ["test_proposer_that_raises_at_its_result_does_not_halt_the_node"],
    ),
    Mutant(
        "log-text-is-not-escaped",
        "Text quoted in a log message cannot start a record of its own.",
        "client/runtime/logs.py::TextFormatter.format",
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
    Mutant(
        "stuck-names-foreign-limit",
        "The cause of a wait names only the limits that its reader was given.",
        "cluster/health/diagnosis.py::Delay.describe",
        "not may_name(self.limit)",
        "False",
        ["test_limited_key_gets_the_cause_without_the_name_of_a_limit"],
    ),
    Mutant(
        "stuck-notifies-foreign-limit",
        "The rule of a limited key names no limit.",
        "cluster/background/conditions.py::_why_stuck",
        "not definition.scope",
        "True",
        ["test_limited_key_gets_the_cause_without_the_name_of_a_limit"],
    ),
    Mutant(
        "stuck-reported-by-new-leader",
        "A leader reports a missing worker only once it has heard from all of them.",
        "cluster/api/endpoints/attention.py::_check_queues",
        "not _knows_workers(call)",
        "False",
        ["test_new_leader_reports_missing_workers_only_once_it_would_know_them"],
    ),
    Mutant(
        "stuck-follows-foreign-job",
        "A wait is explained only by jobs that the caller may see.",
        "cluster/services/wait_reasons.py::reason_of_execution",
        ", call.may_see",
        "",
        ["test_timeout_names_the_stuck_child_but_only_to_a_caller_that_may_see_it"],
    ),
    Mutant(
        "stuck-cleared-by-failover",
        "A new leader does not clear a fault that it has only just noticed.",
        "cluster/background/conditions.py::_why_stuck",
        " or _is_reported(rule, queue)",
        "",
        ["test_failover_does_not_clear_a_fault_whose_start_the_new_leader_has_missed"],
    ),
)
