"""Declines the jobs that this worker cannot run, but another one may.

Unlike a release, a decline keeps the job from coming straight back: the cluster does not deliver it
again to a claim that names the same `code`. Neither uses an attempt. There are two causes:

- The job's arguments do not fit the task's function, as during a deploy.
- The job needs a thread pool or a process pool, and Python has closed all pools of this process
  because its main thread has ended.
"""

import logging
from collections.abc import Callable
from functools import partial

from timeball.client.definitions.canonical import digest
from timeball.client.messages import MAX_BATCH, MAX_DELAY_MS, Claimed, Decline, Delivery
from timeball.client.tasks import TaskRoute
from timeball.client.worker.lease import Lease
from timeball.client.worker.reporter import Reporter

log = logging.getLogger("timeball.worker")

_NEEDS_POOL = "it needs a pool, and the main thread of its worker has ended"


class Decliner:
    """Declines jobs for the fetcher of one queue.

    The cluster may refuse a decline, because the job has waited for long enough. The lease then
    continues: `run_anyway` gets it if its arguments do not fit, so that the attempt fails with a
    clear error, and `leave_with_task` if it needs a pool.
    """

    def __init__(
        self,
        route: TaskRoute,
        reporter: Reporter,
        run_anyway: Callable[[Lease, Claimed], None],
        leave_with_task: Callable[[Lease], None],
    ) -> None:
        self.code = route.code
        """The code that the worker names in its claims and declines."""
        self._route = route
        self._reporter = reporter
        self._run_anyway = run_anyway
        self._leave_with_task = leave_with_task
        self._needing_pools: set[str] = set()
        """The ids of the executions that have met a closed pool here."""
        self._logged_misfits: set[str] = set()

    def note_closed_pool(self, delivery: Delivery) -> None:
        """Decline this job when it comes back, because it needs a pool."""
        self._needing_pools.add(delivery.execution_id)
        # Other workers with the same tasks can run the job, so this one needs a code of its own.
        self.code = digest(f"{self._route.code} without pools".encode())

    def decline_unfit(self, leases: list[Lease], claimed: Claimed) -> list[Lease]:
        """Decline the leases that this worker cannot run, and return the others."""
        fitting = []
        code = self.code
        for lease in leases:
            delivery = lease.delivery
            # Only a job that has met a closed pool is declined. Others of its task may need none.
            if self._needing_pools and delivery.execution_id in self._needing_pools:
                self._decline_for_pool(lease)
                continue
            report = self._route.decline(delivery, code)
            if report is None:
                fitting.append(lease)
            else:
                self._log_misfit(report.message)
                self._reporter.decline(lease, report, partial(self._run_anyway, lease, claimed))
        return fitting

    def _decline_for_pool(self, lease: Lease) -> None:
        report = Decline(
            execution_id=lease.delivery.execution_id,
            token=lease.delivery.token,
            code=self.code,
            message=_NEEDS_POOL,
            wait_ms=MAX_DELAY_MS,  # the pools never open again, so running it here cannot help
        )
        self._reporter.decline(lease, report, partial(self._leave_with_task, lease))

    def _log_misfit(self, message: str) -> None:
        """Log each message once. Their number is bounded, because they quote the jobs."""
        if message not in self._logged_misfits and len(self._logged_misfits) < MAX_BATCH:
            self._logged_misfits.add(message)
            log.warning("jobs whose arguments do not fit wait for other code: %s", message)
