"""Rules of durable tasks in the worker: what a replay returns, and when a run suspends."""

from mutants.mutant import Mutant

RUN = "client/tasks/durable/run.py::DurableRun"
WAITS = "client/tasks/durable/waits.py::Waits"
NAMES = "client/tasks/durable/names.py::Names.number"
MISTAKES = ["test_a_mistake_ends_the_execution_even_if_it_is_caught"]

RULES = (
    Mutant(
        "replay-runs-a-stored-checkpoint",
        "The function of a stored checkpoint does not run again.",
        f"{RUN}._perform",
        "self._table.stored.get(call.name)",
        "None",
        ["test_a_task_resumes_with_its_stored_values_and_uses_one_attempt"],
    ),
    Mutant(
        "replay-shares-a-name-between-branches",
        "Concurrent branches cannot use one name, whose values a replay could swap.",
        NAMES,
        "not is_ordered(use.branch, use.tick, branch)",
        "False",
        MISTAKES,
    ),
    Mutant(
        "replay-repeats-a-retried-checkpoint",
        "A call that has raised is not stored under a later number.",
        NAMES,
        "call.may_repeat(use.unfinished)",
        "False",
        ["test_a_retry_loop_around_a_checkpoint_cannot_repeat_its_effect"],
    ),
    Mutant(
        "replay-succeeds-after-its-steps-were-undone",
        "The error of a checkpoint is stored before the task goes on.",
        f"{RUN}._settle",
        "await self._raised.store(self._store_error, blocking)",
        "pass",
        ["test_a_resumed_saga_takes_the_same_path"],
    ),
    Mutant(
        "replay-stores-after-a-suspension",
        "A handler that has caught its suspension stores nothing more.",
        "client/tasks/durable/decision.py::Decision.raise_if_stopped",
        "if not blocking and",
        "return\n        if not blocking and",
        ["test_a_suspension_passes_except_exception_and_skips_a_checkpoint_in_finally"],
    ),
    Mutant(
        "replay-cancels-a-working-branch",
        "A run suspends only when none of its branches can make progress.",
        f"{WAITS}._watch",
        "branches.is_working(roots | self._branches, self._parked)",
        "False",
        ["test_a_sleeping_branch_does_not_hold_up_or_cancel_a_working_one"],
    ),
)
