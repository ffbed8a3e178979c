"""Says when idempotency keys fill the memory budget, for the attention list and for refusals."""

from timeball.cluster.maintenance.log_time import format_duration
from timeball.cluster.runtime.advice import advice
from timeball.cluster.state.machine import StateMachine


def describe_many_keys(state: StateMachine) -> str:
    """Return what the keys take, their window and the remedy; "" if they take little."""
    keys = state.keys
    if not state.memory.are_many_keys(keys.size):
        return ""
    used_pct = keys.size * 100 // state.memory.limit
    return (
        f"Keys take {used_pct} % of the memory budget, and each stays for its window, which for"
        f" most is {format_duration(keys.usual_window_ms())}. {remedy_for_keys()}"
    )


def remedy_for_keys() -> str:
    """Return what frees the room of keys; see `retention`."""
    return (
        "Shorten `idempotency_window_ms` under [limits], which also frees older keys. If the jobs"
        " state a window, shorten that, and `idempotency_max_window_ms` to it. Or"
        f" {advice().more_memory}"
    )


def queue_with_most_keys(state: StateMachine) -> str:
    """Return "" if most keys are from a release that has not recorded their queue."""
    sizes = state.keys.size_by_queue
    return max(sizes, key=sizes.__getitem__, default="")
