"""Rules of checking unfinished jobs before a deploy."""

from mutants.mutant import Mutant

RULES = (
    Mutant(
        "dry-replay-runs-a-function",
        "A dry replay runs no checkpoint's function.",
        "client/durable/methods/call_runner.py::CallRunner._create",
        "if self._writer.is_dry:",
        "if False:",
        ["test_replay_finds_bad_changes_and_has_no_effect"],
    ),
    Mutant(
        "dry-replay-writes-to-an-outbox",
        "A check refuses the writes that bypass the enqueue log.",
        "client/api/base.py::BaseClient._call",
        "guards.BEFORE_WRITE and call.writes",
        "False",
        ["test_replay_enqueues_nothing_through_an_outbox_a_thread_or_finally"],
    ),
    Mutant(
        "dry-replay-frees-its-threads",
        "A thread that outlives the check cannot write either.",
        "client/deploy_check/runs.py::Replayer.refusing_changes",
        "if left:",
        "if False:",
        ["test_replay_enqueues_nothing_through_an_outbox_a_thread_or_finally"],
    ),
    Mutant(
        "dry-replay-overtakes-the-run",
        "A check runs no code that the run has not reached.",
        "client/deploy_check/runs.py::seen_by",
        "never_ending(last)",
        "last",
        ["test_replay_gets_no_further_than_the_run_but_checks_the_unseen_outcome"],
    ),
    Mutant(
        "dry-replay-announces-a-failure",
        "A dry replay calls no failure hook.",
        "client/handlers/run_hooks.py::claim_failure",
        "DRY_NOTE in context.notes",
        "False",
        ["test_replay_has_middleware_and_hooks_but_announces_no_failure"],
    ),
    Mutant(
        "dry-replay-reads-without-audit",
        "The audit log records who reads a delivery with sensitive arguments.",
        "cluster/api/endpoints/durable/deliveries.py::get_delivery",
        "masked_call(payload) != payload",
        "False",
        ["test_read_key_gets_sensitive_arguments_only_on_request_and_is_audited"],
    ),
    Mutant(
        "dry-replay-reads-hidden-children",
        "A reader gets no delivery that has a child outside its queues.",
        "cluster/api/endpoints/durable/deliveries.py::get_delivery",
        "hides_outcomes(call, execution.table)",
        "False",
        ["test_run_with_a_child_that_the_key_may_not_see_is_unchecked"],
    ),
)
