"""Schedule files and crontabs: nothing half-applied, nothing foreign changed, no wrong user."""

from mutants.mutant import Mutant

RECONCILER = "cluster/api/writes/declarations/reconciler.py::Reconciler"
RULES_OF_OWNERS = "client/definitions/schedule_rules.py"
COMMAND = "client/runners/job_command.py"

RULES = (
    Mutant(
        "file-applied-despite-problems",
        "A file with a job that the cluster rejects changes nothing.",
        "client/cli/schedule_files/upload.py::Upload.check",
        "if problems:",
        "if False:",
        ["test_a_change_that_the_cluster_forbids_stops_the_whole_file"],
    ),
    Mutant(
        "file-replaces-foreign-jobs",
        "A file does not replace a job of another owner.",
        f"{RULES_OF_OWNERS}::decide",
        "and not request.take_over",
        "and False",
        ["test_a_job_of_another_owner_is_replaced_only_on_request"],
    ),
    Mutant(
        "file-overwrites-later-edits",
        "A job is put only at the version that was checked.",
        f"{RULES_OF_OWNERS}::decide",
        "if checked.is_write and ",
        "if False and ",
        ["test_a_job_that_changes_after_the_check_is_not_overwritten"],
    ),
    Mutant(
        "import-prunes-other-queues",
        "An import replaces only the same crontab in the same queue.",
        f"{RECONCILER}._owned",
        "prune.queue in (None, job.queue) and ",
        "",
        ["test_import_leaves_the_jobs_of_other_crontabs_alone"],
    ),
    Mutant(
        "request-applied-despite-refusal",
        "A request with a refused job changes nothing.",
        f"{RECONCILER}.apply",
        "request.dry_run or any(result.problem for result in results)",
        "request.dry_run",
        ["test_apply_with_a_refused_job_neither_puts_nor_prunes"],
    ),
    Mutant(
        "prune-removes-foreign-jobs",
        "Pruning removes only the jobs of its owner.",
        f"{RECONCILER}.owned_job",
        " and owner_of(job) == owner",
        "",
        ["test_apply_prunes_only_the_owners_jobs_that_the_key_may_list"],
    ),
    Mutant(
        "prune-removes-later-names",
        "A full list of names to keep removes nothing after its last name.",
        f"{RULES_OF_OWNERS}::select_removals",
        " and (not end or job.name < end)",
        "",
        ["test_prune_in_several_requests_keeps_every_job_of_the_file"],
    ),
    Mutant(
        "repeated-commands-by-position",
        "Crontab lines with the same command keep their own jobs.",
        "client/cli/schedule_files/crontab_jobs.py::_number",
        "(2, 1, 0)",
        "(0,)",
        ["test_lines_with_the_same_command_keep_their_own_jobs"],
    ),
    Mutant(
        "command-user-is-ignored",
        "A command runs only as its job's user.",
        f"{COMMAND}::JobCommandRunner._start",
        "self._accounts.get(job.user)",
        "self._own",
        ["test_command_is_refused_rather_than_run_differently_from_its_job_settings"],
    ),
    Mutant(
        "command-goes-to-any-worker",
        "Only a worker that allows commands can claim one.",
        f"{COMMAND}::Command.requires",
        "else (COMMANDS_TAG,)",
        "else ()",
        ["test_only_a_worker_for_commands_and_for_that_user_can_claim_the_job"],
    ),
    Mutant(
        "schedule-list-shows-foreign-jobs",
        "The list of schedules has only the queues of the caller's key.",
        "cluster/api/endpoints/schedules.py::list_schedules",
        "not call.may_see(job)",
        "False",
        ["test_a_cursor_never_names_a_job_of_another_queue"],
    ),
)
