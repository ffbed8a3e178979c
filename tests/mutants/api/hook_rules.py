"""Rules of headers, hooks and error tracking."""

from mutants.mutant import Mutant

RUN_HOOKS = "client/handlers/run_hooks.py"

RULES = (
    Mutant(
        "internal-header-is-inherited",
        "A job does not inherit the headers that describe only its parent's call.",
        "client/hooks/enqueue.py::_Batch.__init__",
        " if is_passed_on(name)",
        "",
        ["test_steps_and_follow_ups_inherit_headers_and_the_trace_but_no_internal_header"],
    ),
    Mutant(
        "declared-job-keeps-request-headers",
        "A declared schedule has no headers of the request that submits it.",
        "client/tasks/declared_job.py::submit_declared",
        "_without_headers(job.payload)",
        "job.payload",
        ["test_a_declared_schedule_has_no_headers_of_the_request_that_submits_it"],
    ),
    Mutant(
        "stored-key-loses-its-headers",
        "A request that does not ask to ignore headers keeps the fingerprint of earlier releases.",
        "cluster/api/parsing/jobs.py::JobParser.build",
        "without_headers(value) if ignores else value",
        "without_headers(value) if called else value",
        ["test_the_key_of_an_earlier_client_still_covers_the_headers_of_its_payload"],
    ),
    Mutant(
        "failure-hooks-run-twice",
        "The task and its worker do not both call the hooks of one failure.",
        f"{RUN_HOOKS}::claim_failure",
        'kind if "on_failure" not in context.notes and claim(context, kind) else None',
        "kind",
        ["test_a_stuck_handler_gets_on_failure_once_while_it_still_runs"],
    ),
    Mutant(
        "retried-refusal-is-final",
        "`on_failure` does not run for a refused completion that the cluster retries.",
        "client/worker/failures.py::FailureNotifier._record",
        "if final is None:",
        "if not final:",
        ["test_a_refusal_that_the_cluster_retries_is_not_final_because_of_retry_on"],
    ),
    Mutant(
        "follow-up-hook-fails-outside-its-attempt",
        "The hooks of a plain task's follow-ups run within its attempt.",
        "client/handlers/executors.py::call_plain",
        "context.follow_ups.finish_blocking()",
        "pass",
        ["test_a_hook_of_a_follow_up_from_a_plain_tasks_own_loop_fails_only_the_attempt"],
    ),
    Mutant(
        "cancel-calls-failure-hooks",
        "An error of a cancelled job is no failure.",
        f"{RUN_HOOKS}::_is_failure",
        "if context.cancelled:",
        "if False:",
        ["test_a_cancel_or_a_release_is_no_failure"],
    ),
    Mutant(
        "sentry-gets-arguments",
        "Local variables do not reveal a job's arguments to Sentry.",
        "client/sentry.py::_describe",
        "if sensitive or not allowed:",
        "if False:",
        ["test_arguments_are_sent_on_request_except_sensitive_ones"],
    ),
    Mutant(
        "sentry-logs-reveal-arguments",
        "Sentry's logs, metrics and spans do not reveal sensitive arguments.",
        "client/sentry.py::_MaskingCallback.__call__",
        "_mask_fields(masker, item, self.fields)",
        "pass",
        ["test_logs_metrics_and_spans_mask_sensitive_values"],
    ),
    Mutant(
        "sentry-ignores-its-options",
        "The SDK's options also apply to the frames of a handler's process.",
        "client/sentry.py::_capture",
        "_limit_frames(event)",
        "pass",
        ["test_variables_and_source_are_sent_only_if_the_sdk_allows_it"],
    ),
)
