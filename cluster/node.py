"""One node, put together: state machine, consensus, group commit, dispatcher and HTTP.

start    bind both addresses, load what is on disk, join the cluster
lead     consensus gives a term  →  propose Lead(settings)  →  once it is applied in that
         term, and the feature level is raised if it can be, the dispatcher starts and the
         node serves
step down consensus takes it back →  the dispatcher stops within the same turn
stop     take no new connections, hand leadership over, answer what is open, leave
halt     consensus stopped itself: end the process, saying why
"""

from __future__ import annotations

import asyncio
import errno
import gc
import logging
import random
import socket
from collections.abc import Callable, Mapping

from timeball.cluster.api.app import ApiApplication, GroupAccess
from timeball.cluster.api.completion_waiters import Ends
from timeball.cluster.api.forwarding.forwarder import Forwarder
from timeball.cluster.api.proposals import Proposals
from timeball.cluster.api.routes import all_routes
from timeball.cluster.api.services import Services
from timeball.cluster.config import Address, ConfigError, Settings
from timeball.cluster.dispatch.dispatcher import Dispatcher
from timeball.cluster.dispatch.interfaces import DispatchSettings, Timers
from timeball.cluster.event_log import EventLog
from timeball.cluster.http.server import HttpServer
from timeball.cluster.log_time import LogTime
from timeball.cluster.monitoring import build_info
from timeball.cluster.monitoring.clock_steps import ClockStepMonitor
from timeball.cluster.monitoring.loop_lag import LoopLagMonitor
from timeball.cluster.monitoring.metrics import Metrics
from timeball.cluster.raft.config import CommitSettings, RaftSettings
from timeball.cluster.raft.consensus import Consensus
from timeball.cluster.raft.core.clock_monitor import Clocks
from timeball.cluster.raft.errors import ConsensusError, NotLeader
from timeball.cluster.raft.group_commit import GroupCommit
from timeball.cluster.raft.guarded_clock import GuardedClock
from timeball.cluster.raft.interface import Member
from timeball.cluster.raft.observer import Applied, Observer
from timeball.cluster.raft.storage.filesystem import Disk
from timeball.cluster.raft.transport.interface import Network
from timeball.cluster.state.machine import Applied as StateApplied
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import operations
from timeball.cluster.upgrade import FeatureLevelUpgrader, level_check

_log = logging.getLogger(__name__)

EXIT_CONFIG = 2
EXIT_DAMAGED = 3
EXIT_HALTED = 4
READY_LAG = 100
"""A node is ready while at most so many entries that it knows to be committed are not applied."""
OFFICE_RETRY_S = 0.05
"""The pause before a new leader whose first operation failed proposes it again."""
EXECUTIONS_BOUND = 500
"""Of one claim, and of all that one entry binds: half of a full one. A third would do if nothing
had piled up; what has must be taken up faster than new jobs come in."""
DISPATCH = DispatchSettings(
    max_executions_per_claim=EXECUTIONS_BOUND, executions_per_entry=EXECUTIONS_BOUND
)
YOUNG_OBJECTS, YOUNG_TO_MIDDLE, MIDDLE_TO_OLD = 10_000, 50, 100_000
"""Thresholds of the garbage collector (see `configure_gc`)."""


class Node(Observer):
    """One member of the cluster, in this process."""

    def __init__(
        self,
        settings: Settings,
        name: str,
        *,
        wall_clock_ms: Callable[[], int],
        clock: Callable[[], float],
        rng: random.Random,
        network: Network | None = None,
        disk: Disk | None = None,
        raft: RaftSettings | None = None,
        member: Callable[[StateMachine], Member] | None = None,
        dispatch: DispatchSettings = DISPATCH,
        timers: Timers | None = None,
    ) -> None:
        """Build every part; nothing is opened before `start`. Raises ConfigError.

        Without `network` and `disk` the members speak TCP and write to the real disk; without
        `raft` consensus has its defaults. `member` makes another consensus than ours. Without
        `timers` dispatch has those of the loop.
        """
        self.settings = settings
        self.me = settings.node(name)
        self.guarded_clock = GuardedClock(wall_clock_ms, clock, alone=len(settings.nodes) == 1)
        self.wall_clock_ms = self.guarded_clock.now_ms
        """The time for every part of the node. It ignores a step that no majority confirms."""
        self._stop_requested = asyncio.Event()
        self._stopping = False
        self._halted: str | None = None
        self.serving = False
        """Whether this node leads and has taken up its duties."""
        self.state = StateMachine()
        self.consensus: Member
        if member is not None:
            self.consensus = member(self.state)
        else:
            members = {node.name: (node.raft.host, node.raft.port) for node in settings.nodes}
            self.consensus = Consensus(
                name,
                members,
                settings.data_dir(name),
                settings.secret,
                self.state,
                raft
                or RaftSettings(
                    cluster=settings.name,
                    min_free_bytes=settings.process.min_free_mib * 1024 * 1024,
                ),
                clock=clock,
                rng=rng,
                level=self.state.supported_level,
                network=network,
                disk=disk,
                clocks=Clocks(self.guarded_clock, self._latest_log_time_ms),
            )
        # Before the group commit, which tells verdicts: who hears one may ask what happened.
        self.history = EventLog(
            self.state, settings.process.event_history, settings.process.event_history_bytes
        )
        self.consensus.add_observer(self.history)
        self.ends = Ends()
        self.consensus.add_observer(self.ends)
        self._level_objection = level_check(self.state)
        self.commit = GroupCommit(
            self.consensus,
            operations.encode_entry,
            self.wall_clock_ms,
            CommitSettings(
                spacing_s=settings.process.commit_spacing_ms / 1000,
                entry_weight=settings.process.commit_entry_items,
            ),
            last_log_time=lambda: self.state.log_time_ms,
            clock=clock,
            objection=self._objection,
            clock_settling=self.guarded_clock.settling,
        )
        self.levels = FeatureLevelUpgrader(self.state, self.consensus, self.commit.propose)
        self.log_time = LogTime(
            self.state,
            self.guarded_clock,
            self.consensus,
            self.commit,
            suspend=self._stop_serving,
            resume=self._take_office,
        )
        self.stalls = LoopLagMonitor()
        self.metrics = Metrics(self)
        self.clocks = ClockStepMonitor(wall_clock_ms, self.metrics.clock_stepped)
        self.dispatcher = Dispatcher(
            self.state,
            self.commit,
            self.wall_clock_ms,
            timers=timers,
            settings=dispatch,
            instruments=self.metrics.dispatch,
        )
        self.stalls.observe_ms.append(self.metrics.loop_stall.observe_ms)
        self.consensus.observe_fsync.append(self.metrics.journal_sync_s.observe)
        # After the group commit, so that proposals can be made once leadership is told.
        self.consensus.add_observer(self)
        self.forwarder = Forwarder(self._leader_url, self.me.http_url)
        self.application = self._make_application(clock)
        self.http = HttpServer(
            self.application,
            self.me.http.host,
            self.me.http.port,
            wall_clock_ms=self.wall_clock_ms,
            connections_per_peer=settings.process.connections_per_peer,
        )

    # --- life --------------------------------------------------------------------------------

    async def start(self) -> None:
        """Open files and ports and join the cluster.

        Raises ConfigError for an address that cannot be taken, Damaged or Misconfigured for
        files that cannot be trusted, Halted for those of a newer release, and OSError for files
        that cannot be read.
        """
        try:
            self.http.bind()
        except OSError as error:
            raise self._address_error("http", self.me.http, error) from error
        try:
            await self.consensus.start()
            await self.forwarder.start()
            await self.http.start()
        except OSError as error:
            await self._close()
            unresolved = isinstance(error, socket.gaierror)
            if unresolved or (error.filename is None and error.errno in _ADDRESS_ERRORS):
                raise self._address_error("raft", self.me.raft, error) from error
            raise
        except BaseException:
            await self._close()
            raise
        configure_gc()
        self.stalls.start(asyncio.get_running_loop())
        self.clocks.start(asyncio.get_running_loop())
        _log.info(
            "%s serves at %s (version: %s, core: %s, allocator: %s)",
            self.me.name,
            self.me.http_url,
            build_info.version(),
            build_info.core(),
            build_info.allocator(),
        )

    async def run(self) -> int:
        """Serve until asked to stop or halted; the exit code."""
        await self._stop_requested.wait()
        if self._halted is None:
            await self._leave()
        else:
            await self._close()
        if self._halted is not None:
            return EXIT_HALTED
        _log.info("%s has ended", self.me.name)
        return 0

    def request_stop(self) -> None:
        """Ask the node to hand over, drain and leave; `run` then returns."""
        self._stop_requested.set()

    async def _leave(self) -> None:
        _log.info("%s is stopping", self.me.name)
        self._stopping = True
        await self.http.stop_accepting()
        self.history.close()
        self.ends.close()
        self.forwarder.end_claims()
        await self.consensus.stop()
        if not await self.http.wait_idle(self.settings.process.drain_ms / 1000):
            _log.warning("%s leaves %d requests unanswered", self.me.name, self.http.open_requests)
        await self._close()

    async def _close(self) -> None:
        self.stalls.stop()
        self.clocks.stop()
        self.history.close()
        self.ends.close()
        await self.http.stop()
        await self.forwarder.stop()
        await self.consensus.stop()

    def _address_error(self, kind: str, address: Address, error: OSError) -> ConfigError:
        reason = errno.errorcode.get(error.errno or 0, "")
        text = {
            "EADDRINUSE": "is already in use",
            "EADDRNOTAVAIL": "is not an address of this machine",
            "EACCES": "may not be used by this user",
        }.get(reason, f"cannot be used: {error.strerror or error}")
        return ConfigError(self.settings.path, f"node {self.me.name}, {kind}", f"{address} {text}")

    # --- leadership --------------------------------------------------------------------------

    @property
    def ready(self) -> bool:
        """Whether this node is of use to clients (see protocol: `GET /readyz`)."""
        if self._stopping or self._halted is not None or not self.consensus.quorum_seen:
            return False
        if self.consensus.standing != "voter" or self.consensus.room != "plenty":
            return False
        if self.consensus.known_commit_index - self.consensus.applied_index > READY_LAG:
            return False
        if self.log_time.problem is not None:
            return False
        return self.serving if self.consensus.role == "leader" else self._leader_url() is not None

    def on_leadership(self, term: int | None) -> None:
        """Begin or end the duties of a leader."""
        self._stop_serving()
        if term is not None:
            _log.info("%s leads in term %d", self.me.name, term)
            self._take_office(term)

    def _stop_serving(self) -> None:
        self.serving = False
        self.dispatcher.stop()
        self.levels.stop()

    def _objection(self, operation: operations.Operation) -> ConsensusError | None:
        if self.log_time.refuses(operation):
            return NotLeader(None)
        return self._level_objection(operation)

    def _take_office(self, term: int) -> None:
        if self.consensus.leading_term != term:
            return
        lead = operations.Lead(self.me.name, self.settings.limits.for_state())
        verdict = self.commit.propose(lead)
        verdict.add_done_callback(lambda done: self._took_office(term, done))

    def _took_office(self, term: int, verdict: asyncio.Future[object]) -> None:
        error = verdict.exception()
        if self.consensus.leading_term != term:
            return
        if error is not None:
            _log.warning("%s could not take office, and tries again: %s", self.me.name, error)
            asyncio.get_running_loop().call_later(OFFICE_RETRY_S, self._take_office, term)
            return
        if verdict.result() is not None:
            _log.error("the settings of %s were refused: %s", self.me.name, verdict.result())
        raising = self.levels.start()
        if raising is None:
            self._serve(term)
        else:  # so that the first request to a new cluster finds every feature available
            raising.add_done_callback(lambda _: self._serve(term))

    def _serve(self, term: int) -> None:
        if self.consensus.leading_term == term:
            self.serving = True
            self.dispatcher.start(term)

    def on_applied(
        self,
        index: int,  # noqa: ARG002 — the interface of observers
        term: int,  # noqa: ARG002
        entry: bytes,  # noqa: ARG002
        applied: Applied,
    ) -> None:
        """Let the dispatcher derive the timers of what has changed."""
        if self.serving:
            assert isinstance(applied, StateApplied), "the node's own state machine applied it"
            self.dispatcher.applied(applied)

    def on_halt(self, reason: str) -> None:
        """Consensus has stopped itself: nothing more can be done here."""
        _log.critical("%s halts: %s", self.me.name, reason)
        self._halted = reason
        self._stop_serving()
        self._stop_requested.set()

    def _latest_log_time_ms(self, last_entry: bytes) -> int:
        if not last_entry:
            return self.state.log_time_ms
        return operations.log_time_of(last_entry)

    def _leader_url(self) -> str | None:
        leader = None if self._stopping else self.consensus.leader
        return None if leader is None else self.settings.node(leader).http_url

    # --- measured ----------------------------------------------------------------------------

    @property
    def open_requests(self) -> int:
        """Requests that are being answered."""
        return self.http.open_requests

    @property
    def answers(self) -> Mapping[tuple[str, str, int], int]:
        """Answers given, by method, route and status."""
        return self.application.response_counts

    # --- parts -------------------------------------------------------------------------------

    def _make_application(self, clock: Callable[[], float]) -> ApiApplication:
        services = Services(
            settings=self.settings,
            me=self.me,
            state=self.state,
            replica=self.consensus,
            history=self.history,
            ends=self.ends,
            dispatcher=self.dispatcher,
            propose=Proposals(self.commit, clock, self.metrics.commit.observe_ms).propose,
            take_snapshot=self.consensus.take_snapshot,
            congested=lambda: self.commit.congested,
            serving=lambda: self.serving,
            ready=lambda: self.ready,
            log_time=self.log_time,
            wall_clock_ms=self.wall_clock_ms,
        )
        return ApiApplication(
            all_routes(services, self.metrics.scrape),
            GroupAccess(
                serving=lambda: self.serving,
                has_space=lambda: self.consensus.room == "plenty",
                applied_index=lambda: self.consensus.applied_index,
                forwarder=self.forwarder,
            ),
        )


_ADDRESS_ERRORS = (errno.EADDRINUSE, errno.EADDRNOTAVAIL, errno.EACCES)


def configure_gc() -> None:
    """Keep full collections from stalling the event loop.

    A full collection walks every container, and takes tens of milliseconds in a node that
    holds much. What start-up made never dies: freeze it. Records carry no collector
    headers, so what remains tracked is mostly short-lived; the two younger generations,
    which cost microseconds, are collected as usual, and the oldest practically never.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS, YOUNG_TO_MIDDLE, MIDDLE_TO_OLD)
