"""Scheduled workflows: one run per occurrence, and the schedule's rules for the whole run."""

from mutants.mutant import Mutant

SCHEDULED = "cluster/state/apply/workflows/scheduled.py"
ONCE = ["test_occurrence_starts_its_workflow_once_in_order_and_is_never_leased"]
OVERLAP = ["test_overlap_rule_applies_to_the_whole_workflow_run"]
RESUMES = ["test_a_failed_run_is_a_dead_letter_and_resumes_at_its_failed_step"]
NO_SLOT = ["test_workflow_run_uses_no_concurrency_slot_of_its_queue"]

RULES = (
    Mutant(
        "run-starts-twice",
        "An occurrence starts one workflow, however often that is proposed.",
        f"{SCHEDULED}::_start_run",
        "execution.state is not ExecutionState.SCHEDULED or ",
        "",
        ONCE,
    ),
    Mutant(
        "run-starts-out-of-turn",
        "A run does not start while the overlap rule holds it back.",
        f"{SCHEDULED}::_start_run",
        " or waits(execution, store.level)",
        "",
        ONCE,
    ),
    Mutant(
        "run-starts-early",
        "A run does not start before its occurrence is due.",
        f"{SCHEDULED}::_start_run",
        "execution.due_ms > store.log_time_ms or ",
        "",
        ONCE,
    ),
    Mutant(
        "run-goes-to-a-worker",
        "No worker can lease an occurrence that starts a workflow.",
        "cluster/state/apply/leases.py::_can_run",
        "options.workflow is not None",
        "False",
        ONCE,
    ),
    Mutant(
        "run-outlives-its-workflow",
        "The end of a workflow ends its occurrence.",
        "cluster/state/apply/workflows/agenda.py::advance",
        "scheduled.end_run(store, workflow)",
        "pass",
        ["test_each_occurrence_runs_the_workflow_and_ends_when_it_ends"],
    ),
    Mutant(
        "run-ignores-a-cancel",
        "Cancelling or superseding an occurrence cancels its workflow.",
        "cluster/state/apply/executions.py::request_cancel",
        "store.workflows.stopping.append((execution, store.scope))",
        "pass",
        OVERLAP,
    ),
    Mutant(
        "run-is-replayed-from-the-start",
        "Replaying a failed run keeps its finished steps.",
        f"{SCHEDULED}::_start_run",
        "store.workflows.get(workflow_id_of(execution))",
        "None",
        RESUMES,
    ),
    Mutant(
        "run-is-retried-without-its-occurrence",
        "Retrying a failed run makes its occurrence active again.",
        f"{SCHEDULED}::retry_workflow",
        "if dead and",
        "if False and",
        RESUMES,
    ),
    Mutant(
        "run-is-retried-during-the-next",
        "A retry does not break the overlap rule.",
        f"{SCHEDULED}::retry_workflow",
        "if retriable and",
        "if False and",
        ["test_retried_workflow_run_does_not_overlap_the_next"],
    ),
    Mutant(
        "run-takes-a-slot",
        "An occurrence does not block its own steps through `max_concurrency`.",
        "cluster/state/store.py::count_key",
        "counts.leased_to_workflows += one",
        "pass",
        NO_SLOT,
    ),
    Mutant(
        "run-is-open-to-other-queues",
        "A key needs the queues of all steps to reach their job.",
        "cluster/state/queries.py::is_visible",
        "workflow is None or",
        "True or",
        ["test_api_key_needs_access_to_the_queues_of_all_scheduled_steps"],
    ),
    Mutant(
        "run-is-open-to-the-queues-of-its-steps",
        "A key needs the queue of the recurring job to reach its runs.",
        "cluster/state/model/workflows.py::Workflow.set_schedule_queue",
        "if queue:",
        "if False:",
        ["test_reading_a_scheduled_run_requires_access_to_the_queue_of_its_job"],
    ),
    Mutant(
        "events-of-a-run-are-open-to-other-queues",
        "A key needs the queues of all steps to see the events of their job.",
        "cluster/api/endpoints/events.py::_Subscription._admits",
        "event.step_queues",
        "()",
        ["test_job_events_require_access_to_the_queues_of_its_steps"],
    ),
)
