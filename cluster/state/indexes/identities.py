"""The identities that a cluster's data has had, and the idempotency key of each execution.

An execution's id is unique only within one history of the log. Two clusters give out the same ids,
and so do two restores of one backup. The key that a worker passes to a database or a payment
provider therefore ends with an *identity*, which is new for each cluster, restore and recovery.

An execution keeps the identity under which it was created:

- A job has the identity that was current when it got its id. Ids only rise, so it stores nothing.
- A run of an older schedule has the identity that was current at its nominal time, and stores that.
  So a restored cluster that catches up with a time gives it the key that the lost cluster used.

Executions from before the first identity have their id as their key. Workers of every release take
the key from the delivery, and derive those of checkpoints and transactions from it.
"""

# Compiled with mypyc.

from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.model.records import OF_ITS_JOB, Execution
from timeball.cluster.state.schema.settings import Identity

_CHARS_IN_KEY: Final = 10
"""40 random bits. A key then has at most 41 characters, and some providers accept only 45."""


class Identities:
    """All identities, oldest first. An identity's *number* is its place, counted from 1.

    None is ever removed, because a dead letter may return from the archive. They need no part of
    the memory budget: the range of job ids allows only a few hundred restores and recoveries.
    """

    def __init__(self) -> None:
        self.all: list[Identity] = []
        self._first_jobs: list[int] = [0]
        self._suffixes: list[str] = [""]
        """These two are by number. Number 0 is the time before the first identity."""

    @property
    def current(self) -> str:
        """The name of the latest identity; "" if there is none."""
        return self.all[-1].name if self.all else ""

    def add(self, identity: Identity) -> None:
        """Make an identity the current one. Its `first_job` is not below that of any other."""
        self.all.append(identity)
        self._first_jobs.append(identity.first_job)
        self._suffixes.append(f"-{identity.name[:_CHARS_IN_KEY]}")

    def number_for_run(self, job_id: int, nominal_ms: int) -> int:
        """Return the `Execution.identity` for a new run of a schedule."""
        number = len(self.all)
        while job_id < self._first_jobs[number]:
            if self.all[number - 1].since_ms <= nominal_ms:
                return number
            number -= 1
        return OF_ITS_JOB

    def key_of(self, execution: Execution, execution_id: str) -> str:
        """Return the idempotency key of an execution, given its id as clients see it."""
        number = execution.identity
        if number == OF_ITS_JOB:
            number = len(self.all)
            while execution.job.id < self._first_jobs[number]:
                number -= 1
        return execution_id + self._suffixes[number]

    def rewind(self, now_ms: int) -> None:
        """Set the log times back that are later than `now_ms`. No existing key changes."""
        self.all = [replace(one, since_ms=min(one.since_ms, now_ms)) for one in self.all]
