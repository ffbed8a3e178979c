"""Watches the nodes from within: what they apply, when they lead, and the exceptions they log."""

import contextlib
import logging
import traceback
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any
from unittest import mock

from support.sim.checks.cluster_pause import PauseChecker
from support.sim.checks.queues import LimitsChecker
from support.sim.checks.sizes import sizes_add_up
from support.sim.checks.states import find_violations
from support.sim.checks.tenant_pauses import find_paused_leases
from support.sim.checks.turns import TurnChecker
from support.sim.node import Place, SimNode
from timeball.cluster.raft.errors import ConsensusError, Corrupted
from timeball.cluster.raft.observer import Applied, Observer

if TYPE_CHECKING:
    from support.sim.run import Simulation

DIGEST_EVERY = 500
"""Entries between two comparisons of the nodes' state hashes."""


class Witness(Observer):
    """Reports what one node process does to the checkers."""

    def __init__(self, run: Simulation, place: Place) -> None:
        self._run = run
        self._place = place
        self._life = place.lives
        self._limits = LimitsChecker()
        self._pauses = PauseChecker(run.history.counts)
        self._turns = TurnChecker(run.history.counts)
        self._follows_time = False

    def on_applied(self, index: int, term: int, entry: bytes, applied: Applied) -> None:
        digest = self._place.node.group.state.digest() if index % DIGEST_EVERY == 0 else None
        state, judge = self._place.node.group.state, self._limits
        self._run.stored.applied(index, entry)
        self._run.named_limits.applied(index, entry, state, applied)
        self._run.eraser.applied(index, state)
        self._run.history.applied(index, state, applied)
        self._run._workflows.applied(index, state.log_time_ms, applied)
        self._run.tasks.checker.applied(index, state, applied)
        self._run.audit.applied(state)
        self._run.deploys.applied(index, term, state, applied)
        self._run.mixed.checker.applied(index, state, applied)
        for execution, need, refused, *_ in state.durable.shortages:
            if need.size and refused:
                self._run.web.holders.found_no_room(execution.token)
        lines = list(
            find_violations(
                state,
                index,
                entry,
                applied.touched,
                owed_cleanups=self._run.owed_cleanups,
            )
        )
        lines += self._run.previous_successes.find_violations(index, state, applied)
        if digest is not None and not sizes_add_up(state):
            lines.append("sizes: the size of the state differs from a recount")
        ahead_ms = state.log_time_ms - self._run._true_ms()
        if not self._run.durable.has_leapt(index, ahead_ms) and ahead_ms > self._run._max_skew_ms:
            lines.append(f"log time: it is {ahead_ms} ms ahead of the true time")
        lines += self._pauses.find_violations(state, index, entry, applied)
        lines += find_paused_leases(state, index, entry, self._run.history.counts)
        lines += self._turns.find_violations(self._place.node.group, index, entry, applied)
        examined = judge.examined
        lines += judge.find_violations(state, index, entry, applied)
        self._run.limited += judge.examined - examined
        self._place.process.call_now(self._applied, index, term, entry, digest, lines)

    def _applied(
        self, index: int, term: int, entry: bytes, digest: str | None, complaints: list[str]
    ) -> None:
        run, name = self._run, self._place.name
        for complaint in complaints:
            run._consensus_checker.violated(f"{complaint}, at {index} on {name}")
        run._consensus_checker.applied(name, self._life, index, term, entry)
        run.log("applied", name, index, term, len(entry))
        if digest is not None:
            run._consensus_checker.digest(name, index, digest)

    def on_installed(self, index: int) -> None:
        self._place.process.call_now(self._installed, index)

    def _installed(self, index: int) -> None:
        self._run._consensus_checker.installed(self._place.name, self._life, index)
        self._run.log("installed", self._place.name, index)

    def on_leadership(self, term: int | None) -> None:
        self._place.process.call_now(self._leadership, term)

    def _leadership(self, term: int | None) -> None:
        run, place = self._run, self._place
        run.log("leads", place.name, term)
        if term is None:
            run._clock.ends(place.name)
        else:
            run._consensus_checker.leads(place.name, term)
            run._clock.begins(place.name, self._time_of(place.node))

    def _time_of(self, node: SimNode) -> Callable[[], int]:
        """Return a reader of a node's time in microseconds, for use before the node changes it."""
        run, monitor = self._run, node.group.consensus._engine.clocks
        if not self._follows_time:
            self._follows_time, follow = True, monitor._follow

            def follow_when_judged(*arguments: Any, **named: Any) -> None:
                run._clock.read_us()
                follow(*arguments, **named)

            monitor._follow = follow_when_judged
        return lambda: node.wall_clock_ms() * 1000 + run._true_us() % 1000


@contextlib.contextmanager
def logged_bugs(violated: Callable[[str], None]) -> Iterator[None]:
    """Report each exception that the cluster catches and logs as an error, except a disk's."""

    def note(record: logging.LogRecord) -> bool:
        error = record.exc_info and record.exc_info[1]
        if error and not isinstance(error, OSError | ConsensusError | Corrupted):
            rule = "derived" if record.name == "timeball.cluster.derived.failures" else "exception"
            where = traceback.extract_tb(error.__traceback__)[-1].name
            violated(f"{rule}: {record.getMessage()}: {error!r} in {where}")
        return False

    handler, logger = logging.NullHandler(), logging.getLogger("timeball.cluster")
    handler.handle = note
    root = logging.getLogger("timeball")
    with (
        mock.patch.object(logger, "handlers", [handler]),
        mock.patch.multiple(root, handlers=[logging.NullHandler()], propagate=False),
    ):
        yield
