"""What the client and the API refuse for named limits, and what a limited key may do with them."""

from mutants.mutant import Mutant

SCOPE = "cluster/services/scope.py"
DECLARE = "cluster/api/writes/declarations/precedence.py::Precedence.rejection"
HIDDEN = ["test_key_learns_nothing_of_other_limits"]
REPLAYS = ["test_key_cannot_replay_a_job_that_has_another_limit"]

RULES = (
    Mutant(
        "limit-api-key-unchecked",
        "A new job may name only the limits that the API key was given.",
        "cluster/api/parsing/named_limits.py::parse_uses",
        'call.require_limit(use.name, f"{field}[{place}].name")',
        "pass",
        ["test_key_creates_jobs_only_with_the_limits_that_it_was_given"],
    ),
    Mutant(
        "limit-api-key-has-all-by-default",
        "A limited key without a list of limits has none.",
        f"{SCOPE}::QueueScope.allows_limit",
        "bool(self.limits) and ",
        "",
        ["test_key_without_a_list_of_limits_has_none"],
    ),
    Mutant(
        "limit-of-schedule-dropped-by-key",
        "A key cannot replace a schedule whose limit it was not given.",
        "cluster/api/writes/scheduled_workflows.py::parse_put",
        "parser.call.require_limits_of(job)",
        "pass",
        ["test_key_cannot_change_or_start_a_schedule_that_has_another_limit"],
    ),
    Mutant(
        "limit-used-by-replay",
        "A key cannot replay a job whose limit it was not given.",
        "cluster/history/replays.py::without_refused_runs",
        "not call.has_limits_of(dead.job.options)",
        "False",
        REPLAYS,
    ),
    Mutant(
        "limit-shown-in-job",
        "A job's view leaves out the limits that the key was not given.",
        "cluster/services/named_limits.py::visible_uses",
        " if call.may_use_limit(use.limit)",
        "",
        HIDDEN,
    ),
    Mutant(
        "limit-shown-in-wait",
        "The reason for a wait names no limit that the key was not given.",
        "cluster/services/named_limits.py::limit_waits",
        "call.may_use_limit(one.name)",
        "True",
        HIDDEN,
    ),
    Mutant(
        "limit-cost-never-fits",
        "A cost above its key's allowance is refused.",
        "cluster/api/parsing/named_limits.py::parse_uses",
        "if cost > max_cost:",
        "if False:",
        ["test_cost_that_can_never_fit_is_refused_unless_its_key_allows_more"],
    ),
    Mutant(
        "limit-undone-by-old-worker",
        "A superseded declaration of a limit waits while the later one is confirmed.",
        DECLARE,
        "if waits else",
        "if False else",
        ["test_old_worker_does_not_undo_a_new_allowance_but_a_rollback_does"],
    ),
    Mutant(
        "limit-taken-by-second-app",
        "An app cannot change a limit that another app confirms.",
        DECLARE,
        "subject[0] in _CONTESTED",
        "False",
        ["test_second_app_cannot_change_a_limit_that_the_first_holds"],
    ),
    Mutant(
        "limit-key-outlives-edit",
        "The limits of an edited job follow its new arguments.",
        "cluster/api/parsing/task_calls.py::keys_after_edit",
        "derived.get(use, use)",
        "use",
        ["test_edited_and_rerun_jobs_wait_for_their_new_customer"],
    ),
    Mutant(
        "limit-key-shows-secret",
        "A key that contains a sensitive argument is not sent in clear.",
        "client/tasks/named_limits.py::limits_of_call",
        "if names else None",
        "if False else None",
        ["test_sensitive_argument_is_never_a_key_in_clear"],
    ),
    Mutant(
        "cut-limit-key-shows-secret",
        "A sensitive argument is found in a key that was cut or escaped.",
        "client/definitions/named_limits.py::_key_shows",
        "{key, kept, unquote(kept)}",
        "{key}",
        ["test_enqueue_refuses_a_limit_that_shows_a_sensitive_argument"],
    ),
    Mutant(
        "limit-cost-shows-secret",
        "A sensitive argument is not sent as a cost.",
        "client/definitions/named_limits.py::Limit.use",
        "self._cost_shows(cost, arguments or {}, masker)",
        "False",
        ["test_function_cannot_return_a_sensitive_argument_as_the_cost"],
    ),
    Mutant(
        "limit-key-shows-parents-secret",
        "A task's sensitive argument is not sent as the key of its child's limit.",
        "client/hooks/enqueue.py::_check_limits",
        "masker=masker",
        "masker=None",
        ["test_child_cannot_have_its_parents_sensitive_argument_as_a_key"],
    ),
)
