"""The nemesis: injects one fault after another, and waits for the cluster to recover.

Each fault is injected, held for a while and healed. Once no fault is active, every node must become
ready and one must serve as leader; otherwise a checker reports a violation. Faults with a fixed
time are injected then, even if another is still active. Every action is recorded immediately after
it is taken.
"""

import asyncio
import itertools
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Literal, NoReturn

from timeball.bench.chaos.plan import Fault
from timeball.bench.chaos.proxied_cluster import CLIENTS, ProxiedCluster
from timeball.bench.chaos.proxy import REFUSED, SILENT, Rule
from timeball.bench.harness.polling import Nodes, running
from timeball.bench.harness.worker_process import SIGNAL_NUMBERS
from timeball.bench.verify.history import (
    FaultHealed,
    FaultInjected,
    FaultRecovered,
    NodeEnded,
    Recorder,
    Signal,
)
from timeball.cluster.dev.local_cluster import NodeFailed

LOOK_S = 0.7
"""How long before a fault the leader is looked up. Exceeds the timeout for a silent node."""
LATE_MS = 20
"""A fault that would start later than planned by more than this is skipped."""
RECOVERY_S = 30.0
"""How long the cluster may take to recover after a fault is healed."""
SLOW = Rule(delay_ms=20, jitter_ms=40)
LOSSY = Rule(delay_ms=1, jitter_ms=4, lost=0.03, repeat_ms=200, broken=0.001)
_RULES = {"slow_links": SLOW, "lossy_links": LOSSY, "refuse_leader": REFUSED}
"""The other network faults are partitions."""

Direction = tuple[str, str]


class NotRecovered(Exception):
    """The cluster did not recover after a fault was healed, so the round cannot continue."""


class Nemesis:
    """Injects scheduled faults into a cluster, and reports each through `show`."""

    def __init__(
        self,
        cluster: ProxiedCluster,
        nodes: Nodes,
        recorder: Recorder,
        show: Callable[[str], None],
    ) -> None:
        self._cluster = cluster
        self._nodes = nodes
        self._recorder = recorder
        self._show = show
        self._active = 0
        """Number of active faults."""
        self._recovering = 0
        """Number of healed faults that the cluster has not yet recovered from."""
        self._whole = asyncio.Event()
        """Set while no fault is active."""

    async def run_faults(self, faults: Iterator[Fault], until_s: float) -> None:
        """Inject faults until the loop's clock reaches `until_s`. Raises `NotRecovered`."""
        clock = asyncio.get_running_loop().time
        while clock() < until_s:
            await self.check_nodes()
            if (fault := next(faults, None)) is None:
                # With `--faults none`, the nodes are still watched.
                await asyncio.sleep(LOOK_S)
                continue
            await self._inject(fault, (await self._nodes.leader()).node)
            await asyncio.sleep(fault.rest_s)

    async def inject_at(self, faults: Iterable[tuple[int, Fault]]) -> None:
        """Inject each fault at its time (epoch ms), even if another is still active.

        A fault is skipped if none is active but the cluster has not recovered yet, because a
        failure to recover could not be attributed. Returns once the cluster has recovered from all.
        Raises `NotRecovered`.
        """
        async with running() as tasks:
            for at_ms, fault in faults:
                await self._until(at_ms - round(LOOK_S * 1000))
                for task in [task for task in tasks if task.done()]:
                    tasks.remove(task)
                    task.result()
                leader = None if self._recovering else (await self._nodes.leader()).node
                await self._until(at_ms)
                # These faults aim at the instant of a firing, which a late one would miss.
                late = self._recorder.clock_us() // 1000 > at_ms + LATE_MS
                if leader is None or self._recovering or late:
                    self._show(f"skipping {fault.kind}: the cluster has not recovered yet")
                    continue
                tasks.append(asyncio.create_task(self._inject(fault, leader)))
            await asyncio.gather(*tasks)

    async def _until(self, at_ms: int) -> None:
        """Sleep until the recorder's clock reaches `at_ms`."""
        while (left_us := at_ms * 1000 - self._recorder.clock_us()) > 0:  # noqa: ASYNC110
            await asyncio.sleep(left_us / 1e6)

    async def _inject(self, fault: Fault, leader: str) -> None:
        followers = sorted(set(self._cluster.names) - {leader})
        # A round always has three nodes, and so two followers.
        chosen = followers[fault.pick % 2]
        names = self._cluster.names
        match fault.kind:
            case "kill_leader":
                await self._kill(fault, leader, [leader])
            case "kill_follower":
                await self._kill(fault, leader, [chosen])
            case "kill_two":
                pairs = list(itertools.combinations(names, 2))
                await self._kill(fault, leader, list(pairs[fault.pick % len(pairs)]))
            case "power_off":
                await self._kill(fault, leader, names)
            case "kill_in_snapshot":
                target = names[fault.pick % len(names)]
                # This only starts the snapshot, so the kill can hit the node while it writes.
                await self._nodes.snapshot(target)
                await self._kill(fault, leader, [target])
            case "pause_leader" | "freeze_leader":
                await self._pause(fault, leader, leader)
            case "pause_follower" | "freeze_follower":
                await self._pause(fault, leader, chosen)
            case "stop_leader":
                await self._stop(fault, leader, [leader])
            case "rolling_restart":
                first = fault.pick % len(names)
                await self._stop(fault, leader, names[first:] + names[:first])
            case _:
                await self._apply_rule(fault, leader, *_links_of(fault, leader, followers, names))

    # --- processes -----------------------------------------------------------------------------

    async def _kill(self, fault: Fault, leader: str, targets: list[str]) -> None:
        # All are signalled before any is awaited, so that they fail at the same moment.
        for name in targets:
            self._signal(name, "kill", leader)
        self._record_injected(fault, targets, leader)
        await asyncio.gather(*(self._ended(name, "kill") for name in targets))
        await asyncio.sleep(fault.hold_s)
        for name in targets:
            await self._start(name)
        await self._healed(fault)

    async def _pause(self, fault: Fault, leader: str, target: str) -> None:
        self._signal(target, "stop", leader)
        self._record_injected(fault, [target], leader)
        await asyncio.sleep(fault.hold_s)
        self._signal(target, "continue", leader)
        await self._healed(fault)

    async def _stop(self, fault: Fault, leader: str, targets: list[str]) -> None:
        """Stop and restart the nodes gracefully, one at a time."""
        for place, name in enumerate(targets):
            self._signal(name, "terminate", leader)
            if not place:
                self._record_injected(fault, targets, leader)
            await self._ended(name, "terminate")
            await asyncio.sleep(fault.hold_s)
            await self._start(name)
            # The next node may stop only when this one is back, or the cluster would lose its
            # majority.
            if place + 1 < len(targets):
                await self._await_recovery(f"{name} restarted")
        await self._healed(fault)

    def _signal(self, name: str, what: Signal, leader: str) -> None:
        with suppress(ProcessLookupError):  # it has exited by itself, which its exit code shows
            self._cluster.signal(name, SIGNAL_NUMBERS[what])
        self._recorder.record_signal(name, what, led=name == leader)

    async def _ended(self, name: str, asked: Literal["kill", "terminate"]) -> None:
        try:
            async with asyncio.timeout(RECOVERY_S):
                code = await self._cluster.wait(name)
        except TimeoutError:
            raise NotRecovered(f"{name} did not exit after SIGTERM") from None
        self._recorder.record(NodeEnded(node=name, code=code, asked=asked))

    async def _start(self, name: str) -> None:
        self._recorder.record_signal(name, "start")
        await self._cluster.start_node(name)

    # --- links ---------------------------------------------------------------------------------

    async def _apply_rule(
        self, fault: Fault, leader: str, targets: list[str], ways: Iterable[Direction]
    ) -> None:
        self._cluster.links.set_rule(ways, _RULES.get(fault.kind, SILENT))
        self._record_injected(fault, targets, leader)
        await asyncio.sleep(fault.hold_s)
        # This lifts every rule, so two network faults must not overlap.
        self._cluster.links.clear()
        await self._healed(fault)

    # --- recovery ------------------------------------------------------------------------------

    def _record_injected(self, fault: Fault, targets: list[str], leader: str) -> None:
        self._active += 1
        self._whole.clear()
        self._recorder.record(
            FaultInjected(number=fault.number, kind=fault.kind, targets=targets, leader=leader)
        )
        self._show(f"{fault.kind} {', '.join(targets)} for {fault.hold_s:g} s (leader: {leader})")

    async def _healed(self, fault: Fault) -> None:
        self._recorder.record(FaultHealed(number=fault.number))
        self._active -= 1
        if not self._active:
            self._whole.set()
        # Faults of `inject_at` overlap, and the nodes cannot all be ready while one is active.
        await self._whole.wait()
        self._recovering += 1
        await self._await_recovery("healed")
        self._recovering -= 1
        self._recorder.record(FaultRecovered(number=fault.number))

    async def _await_recovery(self, since: str) -> None:
        try:
            await self._cluster.wait_ready(timeout_s=RECOVERY_S)
        except TimeoutError:
            text = f"not all nodes are ready {RECOVERY_S:g} s after: {since}"
            raise NotRecovered(text) from None
        except NodeFailed as failure:
            await self._exited(failure.name)

    async def check_nodes(self) -> None:
        """While no fault is active, raise `NotRecovered` if a node has exited by itself."""
        for name in self._cluster.names:
            if not self._cluster.running(name):
                await self._exited(name)

    async def _exited(self, name: str) -> NoReturn:
        code = await self._cluster.wait(name)
        self._recorder.record(NodeEnded(node=name, code=code, asked=None))
        raise NotRecovered(str(NodeFailed(name, code, self._cluster.log_end(name))))


def _between(one: str, others: Iterable[str]) -> list[Direction]:
    return [way for other in others for way in ((one, other), (other, one))]


def _links_of(
    fault: Fault, leader: str, followers: list[str], names: list[str]
) -> tuple[list[str], list[Direction]]:
    """Return the nodes that a network fault targets, and the directions that it affects."""
    chosen = followers[fault.pick % 2]
    ways = list(itertools.permutations([leader, *followers], 2))
    way = ways[fault.pick % len(ways)]
    return {
        "slow_links": (names, ways),
        "lossy_links": (names, ways),
        "refuse_leader": ([leader], _between(leader, followers)),
        "isolate_leader": ([leader], _between(leader, followers)),
        "vanish_leader": ([leader], _between(leader, [*followers, CLIENTS])),
        "isolate_follower": ([chosen], _between(chosen, {leader, *followers} - {chosen})),
        "mute_leader": ([leader], [(leader, other) for other in followers]),
        "deaf_leader": ([leader], [(other, leader) for other in followers]),
        "one_way_link": (list(way), [way]),
        "cut_link": ([leader, chosen], _between(leader, [chosen])),
        "cut_clients": ([leader], _between(leader, [CLIENTS])),
    }[fault.kind]
