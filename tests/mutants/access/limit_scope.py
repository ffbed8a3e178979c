"""A key uses and sees only the named limits that it was given."""

from mutants.mutant import Mutant

SCOPE = "cluster/services/scope.py"
REPLAYS = ["test_key_cannot_replay_a_job_that_has_another_limit"]
HIDDEN = ["test_key_learns_nothing_of_other_limits"]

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
        "cluster/api/writes/schedule_puts.py::require_replaceable",
        "call.require_limits_of(job := call.named_job(name))",
        "job = call.named_job(name)",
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
)
