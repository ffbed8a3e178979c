"""The `Worker` that `timeball worker`, `run_worker` and `app.running()` use.

It adds what a whole program needs: a log line when it is ready, health checks, and an end when its
queues are empty. Its host, a `WorkerProcess` or an embedded session, starts and stops it.
"""

import asyncio
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, Self

from timeball.client.runtime.directory_layout import is_directory
from timeball.client.tasks import Task
from timeball.client.worker.declarer import Declarer
from timeball.client.worker.hosting.health.probe import Probe
from timeball.client.worker.hosting.locations import source_digest
from timeball.client.worker.hosting.readiness import MAX_CLAIM_DELAY_S, log_readiness
from timeball.client.worker.hosting.stuck_jobs import log_stuck_jobs
from timeball.client.worker.hosting.supervisor import INDEX_VARIABLE
from timeball.client.worker.hosting.until_empty import log_when_empty, stop_when_empty
from timeball.client.worker.session import Session
from timeball.client.worker.worker import Worker


class HostedWorker(Worker):
    """The worker of a program. It logs its readiness, and `WorkerProcess` handles its signals."""

    _probe: Probe | None = None
    _shares_django_thread = False
    until_empty = False
    """Whether it stops when its queues are empty. Set it before the start."""
    says_that_it_waits = False
    """Whether it logs when its queues are first empty, so that a script does not seem to hang."""
    is_embedded = False

    def set_host(self, *, is_embedded: bool, created_tick: int) -> None:
        """Say whether it shares its process with the application, and when its set-up began."""
        self.is_embedded = is_embedded
        # An embedded worker's client is made from the settings of the program's own client.
        self._has_programs_address = is_embedded
        # An `app.stop()` during the imports, before this object existed, must stop it too.
        self._created_tick = created_tick

    def observe(self, probe: Probe | None) -> None:
        """Let a probe watch this worker, before it starts."""
        if probe is not None:
            self._probe = probe
            self._options = self._options._replace(on_outcome=probe.count_outcome)

    @property
    def declarer(self) -> Declarer:
        """Declares its tasks and schedules. Configure it before the start."""
        return self._declarer

    def among(self, program: Sequence[Task[..., Any]]) -> Self:
        """Name all tasks of the program, before `serve_tasks` gets those of some queues."""
        self._declarer.program = program
        return self

    def leave_outboxes(self) -> None:
        """Do not relay: another process of this worker does, and one connection is enough."""
        self._relays_outboxes = False

    def take_outboxes(self) -> None:
        """Undo `leave_outboxes`, because that process has ended for good."""
        session = self._session
        had_left = not self._relays_outboxes
        self._relays_outboxes = True
        if had_left and session is not None and not session.task.done():
            # `Worker._start` has passed the point at which it starts the relays.
            running = ExitStack()
            session.task.add_done_callback(lambda _: running.close())
            self._start_relays(running)

    def begin(self, grace_ms: int) -> Session:
        """Start, with the grace period for a stop that the cluster requests."""
        session = self._start()
        session.grace_ms = grace_ms
        return session

    def _start(self) -> Session:
        self._declarer.max_claim_delay_s = MAX_CLAIM_DELAY_S
        session = super()._start()
        if not self.is_embedded:  # a program may give its next embedded worker other tasks
            session.registration.source = source_digest(ignored_variable=INDEX_VARIABLE)
        cluster = self.client.connection_settings
        self.client._log_no_outages()  # `log_readiness` and the claims say that no node responds
        readiness = asyncio.create_task(log_readiness(session, self.name, cluster))
        session.task.add_done_callback(lambda _: readiness.cancel())
        if self._probe is not None:
            self._probe.watch(session, self._queues)
        # Nobody watches a directory's web UI. Only one of a worker's processes relays, so these
        # lines are logged once.
        if is_directory(cluster.urls[0]) and self._relays_outboxes:
            checks = asyncio.create_task(log_stuck_jobs(session, self.client))
            session.task.add_done_callback(lambda _: checks.cancel())
        if self.until_empty or self.says_that_it_waits:
            when_empty = stop_when_empty if self.until_empty else log_when_empty
            watch = asyncio.create_task(when_empty(session, self.client, self.name))
            session.task.add_done_callback(lambda _: watch.cancel())
        return session
