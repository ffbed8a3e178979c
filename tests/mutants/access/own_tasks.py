"""Only an admin defines a job of Timeball's own tasks."""

from mutants.mutant import Mutant

RULES = (
    Mutant(
        "submit-creates-own-task",
        "Only an admin creates a job of an own task.",
        "cluster/api/parsing/jobs.py::JobParser._parse_settings",
        "if not self.is_copy:",
        "if False:",
        ["test_own_task_is_recognised_in_every_encoding"],
    ),
    Mutant(
        "submit-changes-own-task",
        "Only an admin changes a job of an own task.",
        "cluster/api/parsing/own_tasks.py::require_may_change",
        "if job is None or call.is_admin():",
        "if True:",
        ["test_admins_schedule_of_an_own_task_runs_for_others_but_does_not_change"],
    ),
    Mutant(
        "schedule-follows-to-own-task",
        "No declaration renames a schedule to an own task.",
        "cluster/api/writes/task_schedules/following.py::_may_be_followed",
        "task.name not in messages.OWN_TASKS",
        "True",
        ["test_schedule_does_not_follow_a_declaration_to_an_own_task"],
    ),
    Mutant(
        "stored-payload-hides-own-task",
        "A worker refuses the call of an own task that the node could not see.",
        "client/worker/transfers.py::loaded",
        "is_reference(delivery.payload) and",
        "False and",
        ["test_worker_refuses_a_command_that_the_node_could_not_see"],
    ),
)
