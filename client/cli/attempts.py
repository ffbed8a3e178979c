"""Names and counts the attempts of an execution. A resumption continues its attempt."""

from __future__ import annotations

from timeball.client.messages import AttemptView, ExecutionView


def attempt_number(lease: AttemptView) -> int:
    """Return the attempt that a lease begins or resumes. An older node numbers only leases."""
    return lease.attempt or lease.number


def lease_name(lease: AttemptView) -> str:
    """Return a name such as "attempt 2" or "resumption 3"."""
    if lease.resumption:
        return f"resumption {lease.resumption}"
    return f"attempt {attempt_number(lease)}"


def attempts_begun(view: ExecutionView) -> int:
    """Count the attempts against the limit, with the one that is suspended."""
    return view.attempts_used + (bool(view.attempts) and view.attempts[-1].suspended)


def describe_dropped(view: ExecutionView) -> list[str]:
    """Explain why the list of leases does not begin with the first, if it does not."""
    dropped = view.attempts[0].number - 1 if view.attempts else 0
    if dropped <= 0:
        return []
    return [
        f"{dropped} earlier {'row is' if dropped == 1 else 'rows are'} not kept. An execution keeps"
        " its latest 25, and only the last when it waits in a full queue."
    ]


def describe_attempts(view: ExecutionView) -> str:
    """Say how many attempts count, and account for the other leases."""
    begun = attempts_begun(view)
    parts = [f"{begun} of {view.max_attempts}"]
    if view.attempts:
        latest = view.attempts[-1]
        if (uncounted := attempt_number(latest) - begun) > 0:
            parts.append(f"{uncounted} more not counted")
        if resumed := latest.number - attempt_number(latest):
            parts.append(f"{resumed} resumption{'' if resumed == 1 else 's'}")
    return ", ".join(parts)
