"""A job that has died of its timeout runs again with its task's present one, if that is longer.

Its other options stay, because a job does not record which of them its caller has chosen.
"""

from typing import Final

from timeball.cluster.state.indexes.registries import TaskDeclarations
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.dead_reasons import EXHAUSTED_BY
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.run_facts import options_of, timeout_of
from timeball.cluster.state.schema.definitions import NewJob, Options
from timeball.cluster.state.schema.workflows import StepEnd

# A soft timeout counts, because the longer one that replaces it needs a longer hard timeout too.
_ERROR_TYPES: Final = ("AttemptTimedOut", "SoftTimeout")


def next_timeout_ms(tasks: TaskDeclarations, ended: Execution) -> int:
    """Return the timeout for a replay or a copy of an execution (0: none)."""
    own_ms = timeout_of(ended)
    if not own_ms or ended.state is not ExecutionState.DEAD or not ended.token:
        return own_ms
    error = ended.latest.error
    if not _is_timeout(ended.reason, "" if error is None else error.error_type):
        return own_ms
    job = ended.job
    # A run keeps its definition, so its schedule may have got a longer timeout since.
    return max(own_ms, job.timeout_ms, _declared_ms(tasks, job.queue, options_of(ended)))


def next_step_timeout_ms(tasks: TaskDeclarations, step: NewJob, end: StepEnd) -> int:
    """The same for a step whose dead letter has left memory, so that it gets a new job."""
    has_timed_out = _is_timeout(end.reason, end.error.partition(":")[0])
    if not (has_timed_out and step.timeout_ms) or step.options is None:
        return step.timeout_ms
    return max(step.timeout_ms, _declared_ms(tasks, step.queue, step.options))


def _is_timeout(reason: str, error_type: str) -> bool:
    return reason == EXHAUSTED_BY[Outcome.TIMED_OUT] or error_type in _ERROR_TYPES


def _declared_ms(tasks: TaskDeclarations, queue: str, options: Options) -> int:
    task = tasks.named(options.task).get(queue)
    # Another app may have a task of the same name in this queue.
    return task.timeout_ms() if task is not None and options.app in ("", task.app) else 0
