"""Mutants of the rule that a limited API key neither changes nor learns of another queue."""

from mutants.mutant import Mutant

APPLY = "cluster/state/apply"
CANCEL = "test_a_cancel_reaches_only_descendants_in_the_queues_of_its_key"
REPLAY = "test_a_limited_replay_leaves_a_child_in_another_queue_alone"
SWEEP = "test_no_route_shows_or_changes_a_relative_in_another_queue"

RULES = (
    Mutant(
        "limited-cancel-reaches-every-descendant",
        "A child inherits the scope of the cancel that has reached it.",
        f"{APPLY}/durable/endings.py::abandon",
        "True, scope",
        "True, ()",
        [CANCEL],
    ),
    Mutant(
        "limited-cancel-reaches-a-later-child",
        "A running execution keeps the scope of its cancel until it ends.",
        f"{APPLY}/executions.py::request_cancel",
        "table.scope = store.scope",
        "pass",
        ["test_children_called_around_a_limited_cancel_go_on_after_a_restart"],
    ),
    Mutant(
        "workflow-forgets-the-scope",
        "A workflow cancels and retries its steps within the scope of the request.",
        f"{APPLY}/workflows/agenda.py::advance",
        "store.scope = workflow.scope",
        "pass",
        [CANCEL, REPLAY],
    ),
    Mutant(
        "bulk-action-forgets-the-scope",
        "A bulk action stays within the queues of the key that started it.",
        "cluster/state/features/bulk/steps.py::step",
        "store.scope = action.request.scope",
        "pass",
        [CANCEL, REPLAY],
    ),
    Mutant(
        "limited-replay-retries-every-call",
        "A replay leaves a call alone whose child is outside its scope.",
        f"{APPLY}/durable/replays.py::_may_change",
        "if not store.scope or checkpoint.child is None:",
        "if True:",
        [REPLAY],
    ),
    Mutant(
        "limited-request-follows-a-moved-job",
        "A job's queue is checked again when the request is applied.",
        "cluster/state/store.py::Store.job_to_change",
        "if self.scope and",
        "if False and",
        ["test_a_job_that_is_moved_during_a_limited_request_is_left_alone"],
    ),
    Mutant(
        "limited-key-sees-every-relative",
        "A parent or a child in another queue is hidden.",
        "cluster/services/scope.py::ScopedCall.may_see_relative",
        "if self.scope is None:",
        "if True:",
        [SWEEP],
    ),
    Mutant(
        "limited-worker-gets-every-call",
        "A worker gets only the calls that its key could have made.",
        "cluster/services/scope.py::ScopedCall.may_resume",
        "if self.scope is None or",
        "if True or",
        ["test_a_worker_resumes_only_the_calls_that_its_key_could_make"],
    ),
)
