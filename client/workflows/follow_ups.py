"""Collects the jobs and steps that a handler's completion carries."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple, cast

import msgspec

from timeball.client.api.workflows import encode_steps
from timeball.client.messages import MAX_BATCH, MAX_BODY_BYTES, MAX_STEPS, NewJob, NewStep
from timeball.client.transport.flow import encode_request
from timeball.client.workflows.steps import Graph, Step, Steps, flatten

_MAX_BYTES = MAX_BODY_BYTES - 128 * 1024
"""Leaves room in the request for the result."""

FollowUp = Step[Any] | NewJob


class EncodedFollowUps(NamedTuple):
    """Follow-ups in MessagePack, which can be passed between processes."""

    jobs: list[bytes]
    steps: dict[str, bytes]


class FollowUps:
    """The follow-ups of one attempt. Each is encoded at once, so errors arise in the handler."""

    def __init__(self) -> None:
        self.encoded = EncodedFollowUps([], {})
        self._graph = Graph()
        self._bytes = 0

    def add_jobs(self, items: Iterable[FollowUp | Iterable[FollowUp]]) -> None:
        """Add independent jobs. Raises TypeError, ValueError or `InvalidRequest`."""
        encoded = [encode_request(_as_job(job)) for item in items for job in _listed(item)]
        count = len(self.encoded.jobs) + len(encoded)
        if count > MAX_BATCH:
            raise ValueError(
                f"{count} follow-up jobs, but a completion carries at most {MAX_BATCH}; "
                "use add_steps"
            )
        self._count_bytes(sum(map(len, encoded)))
        self.encoded.jobs.extend(encoded)

    def add_steps(self, items: Iterable[Steps | Mapping[str, NewStep]]) -> None:
        """Add steps and their ancestors. Raises like `add_jobs`."""
        steps: dict[str, NewStep] = {}
        for item in items:
            if isinstance(item, Mapping):
                self._graph.reserve(item)
                steps |= item
            else:
                steps |= self._graph.add(flatten([item]))
        count = len(self.encoded.steps) + len(steps)
        if count > MAX_STEPS:
            raise ValueError(
                f"{count} steps, but a completion adds at most {MAX_STEPS}; add steps that each "
                "add a part of them"
            )
        encoded = {name: bytes(step) for name, step in encode_steps(steps).items()}
        self._count_bytes(sum(len(name) + len(step) + 2 for name, step in encoded.items()))
        self.encoded.steps.update(encoded)

    def add_encoded(self, encoded: EncodedFollowUps) -> None:
        """Add what a handler has collected in another process. Raises ValueError."""
        self._graph.reserve(encoded.steps)
        self.encoded.jobs.extend(encoded.jobs)
        self.encoded.steps.update(encoded.steps)

    def copy(self) -> FollowUps:
        """Return a copy that later additions do not change."""
        copied = FollowUps()
        copied.add_encoded(self.encoded)
        return copied

    def fields(self) -> dict[str, Any]:
        """Return the fields of the `Success` that carries them."""
        jobs, steps = self.encoded
        return {
            "jobs": [msgspec.Raw(job) for job in jobs] or None,
            "steps": {name: msgspec.Raw(step) for name, step in steps.items()} or None,
        }

    def _count_bytes(self, size: int) -> None:
        if self._bytes + size > _MAX_BYTES:
            raise ValueError(
                f"{self._bytes + size} bytes of follow-ups, but a completion carries at most "
                f"{_MAX_BYTES}; pass references to the data"
            )
        self._bytes += size


def _listed(item: FollowUp | Iterable[FollowUp]) -> Iterable[FollowUp]:
    many = isinstance(item, Iterable) and not isinstance(item, str | Mapping)
    return cast("Iterable[FollowUp]", item if many else (item,))


def _as_job(job: FollowUp) -> NewJob:
    if isinstance(job, NewJob):
        return job
    if not isinstance(job, Step):
        raise TypeError(f"expected task.step(...) or a NewJob, got {job!r:.80}")
    if job._parents:
        raise ValueError(f"{job!r} waits for other steps, which a job cannot; use add_steps")
    return job._job  # without `after` and `when`, it is encoded as a job
