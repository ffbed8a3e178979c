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
        f" most is {format_duration(keys.usual_window_ms())}. Use shorter windows (the default is"
        f" `idempotency_window_ms`), or {advice().more_memory}"
    )
