"""Periodic tasks across deploys, and the recycling of worker processes."""

from mutants.mutant import Mutant

RECONCILE = "cluster/api/declarations/code.py::CodeReconciler"
OLD_WORKER = "test_old_worker_does_not_undo_a_schedule_change_but_a_rollback_does"
QUEUES = "cluster/api/declarations/queues.py"

RULES = (
    Mutant(
        "declared-queue-undoes-operator",
        "A deploy leaves an operator's value of a limit that it does not change.",
        "cluster/state/apply/declarations.py::declare_queue",
        "(operation.force or wanted != old)",
        "True",
        ["test_operators_changes_stay_until_the_declared_value_changes"],
    ),
    Mutant(
        "declared-queue-old-wins",
        "An old worker does not undo a change of a queue's limits.",
        f"{QUEUES}::_declare",
        "known.app == app and limits in known.superseded",
        "False",
        ["test_old_worker_does_not_undo_new_limits_but_a_rollback_does"],
    ),
    Mutant(
        "declared-queue-without-admin",
        "Only the role admin changes a queue, also through a declaration.",
        f"{QUEUES}::_obstacle",
        "not call.may(permissions.ADMIN)",
        "False",
        ["test_worker_whose_key_may_not_change_queues_warns_and_works"],
    ),
    Mutant(
        "declared-queue-claims-first",
        "A worker claims only after its queues' limits have been applied.",
        "client/worker/declarer.py::Declarer.run_queues",
        "if not has_limits:",
        "if True:",
        ["test_limit_holds_from_the_first_job_even_if_the_declaration_is_delayed"],
    ),
    Mutant(
        "declaration-old-wins",
        "An old worker does not undo a change.",
        f"{RECONCILE}.plan",
        "in known.superseded and self._holds.is_held(name):",
        "in known.superseded and False:",
        [OLD_WORKER],
    ),
    Mutant(
        "declaration-held-forever",
        "A rollback takes effect when the newer workers are gone.",
        f"{RECONCILE}.plan",
        " and self._holds.is_held(name):",
        ":",
        [OLD_WORKER],
    ),
    Mutant(
        "declaration-removal-not-held",
        "An old worker does not undo a removal.",
        f"{RECONCILE}.plan_undeclared",
        "self._confirm(known.name)",
        "pass",
        ["test_pruned_schedule_stays_removed_until_the_new_workers_are_gone"],
    ),
    Mutant(
        "declaration-prunes-other-program",
        "A program prunes only in its own queues.",
        f"{RECONCILE}.plan_undeclared",
        "if known.queue not in own:",
        "if False:",
        ["test_applications_with_the_same_module_name_do_not_affect_each_others_schedules"],
    ),
    Mutant(
        "declaration-shows-hidden-job",
        "A declaration reveals nothing about a job that the key may not see.",
        f"{RECONCILE}.plan",
        "if hidden or any(",
        "if any(",
        ["test_schedule_declaration_reveals_nothing_about_a_hidden_job_of_the_same_name"],
    ),
    Mutant(
        "declaration-by-work-key",
        "A key that may only work creates no job.",
        f"{RECONCILE}._obstacle",
        "if not self._call.may(permissions.SUBMIT):",
        "if False:",
        ["test_api_key_declares_only_what_its_role_and_queues_allow"],
    ),
    Mutant(
        "declaration-beside-submitted",
        "No job is declared beside a submitted one that makes the same call.",
        f"{RECONCILE}._leave_submitted",
        "in self._submitted.get(name, ()):",
        "in ():",
        ["test_periodic_task_both_submitted_and_declared_has_one_job"],
    ),
    Mutant(
        "declaration-outdated",
        "A declaration applies only to the state that the leader decided on.",
        "cluster/state/apply/declarations.py::declare_job",
        "if (current, job_id) != (operation.expected, operation.expected_job):",
        "if False:",
        ["test_declaration_based_on_outdated_state_is_not_applied"],
    ),
    Mutant(
        "declaration-new-leader-unheld",
        "A new leader assumes that the declarations in effect are still confirmed.",
        "cluster/services/node.py::Holds.is_held",
        "get(name, self._since_s)",
        "get(name, -HOLD_S)",
        ["test_new_leader_rejects_declarations_from_older_code_as_superseded"],
    ),
    Mutant(
        "recycling-interrupts",
        "Recycling lets running jobs finish.",
        "client/worker/hosting/process.py::WorkerProcess.recycle",
        "request_stop(_UNLIMITED_MS",
        "request_stop(self._drain_ms",
        ["test_recycling_runs_exactly_n_jobs_per_process_and_loses_no_attempt"],
    ),
)
