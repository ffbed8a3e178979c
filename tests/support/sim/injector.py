"""Injects the faults of a plan, and heals them."""

import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from support.sim.disk import TYPICAL_SYNC_S
from support.sim.faults import ANY, CHANGES, LEADER, Fault
from support.sim.net import DELAY_S
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL

if TYPE_CHECKING:
    from support.sim.node import Place
    from support.sim.run import Simulation

Undo = Callable[[], None]


class Injector:
    """Injects the faults of one run. A fault without a target does nothing."""

    def __init__(self, run: Simulation, rng: random.Random) -> None:
        self._run = run
        self._rng = rng
        self._undo: dict[int, Undo] = {}
        self._number = 0

    def schedule(self, faults: list[Fault]) -> None:
        for fault in faults:
            self._run.loop.call_at_for(None, fault.at_ms / 1000, self.begin, fault)

    def heal(self) -> None:
        """Heal all active faults, and start no more."""
        for undo in list(self._undo.values()):
            undo()
        self._undo.clear()
        for place in self._run.places.values():
            place.disk.repair()
            place.disk.sync_s = TYPICAL_SYNC_S
            self._run.set_skew(place, 0)
            if place.level < SUPPORTED_LEVEL:  # shrinking has removed its upgrade
                place.level = SUPPORTED_LEVEL
                self._run.kill(place)
            place.start()

    def begin(self, fault: Fault) -> None:
        run = self._run
        if run.healed:
            return
        who = run.leader_name() if fault.who == LEADER else fault.who
        if fault.kind in CHANGES:
            run.log("change", fault.kind, who)
            run.members_operator.begin(fault, None if who == ANY else who)
            return
        if who is None:
            return
        who = run.machines.pick(fault) if who == ANY else who
        if fault.other == ANY:
            fault = replace(fault, other=run.machines.pick(fault, other_than=who))
        run.log("fault", fault.kind, who, fault.other, fault.for_ms, fault.amount)
        undo = getattr(self, f"_{fault.kind}")(fault, run.places[who])
        if undo is not None:
            self._number += 1
            number = self._number
            self._undo[number] = undo
            ends = run.loop.time() + fault.for_ms / 1000
            run.loop.call_at_for(None, ends, self._end, number)

    def begin_lasting(self, fault: Fault) -> None:
        """Begin a fault that only `heal` ends."""
        self._run.log("lasting fault", fault.kind, fault.who, fault.other, fault.amount)
        undo = getattr(self, f"_{fault.kind}")(fault, self._run.places[fault.who])
        if undo is not None:
            self._number += 1
            self._undo[self._number] = undo

    def _end(self, number: int) -> None:
        undo = self._undo.pop(number, None)
        if undo is not None:
            undo()

    # --- processes and hosts -------------------------------------------------------------------

    def _kill(self, fault: Fault, place: Place, *, power: bool = False) -> Undo | None:
        if not place.up:
            return None
        self._run.kill(place, power=power)
        return place.start

    def _power(self, fault: Fault, place: Place) -> Undo | None:
        return self._kill(fault, place, power=True)

    def _kill_all(self, fault: Fault, _place: Place, *, power: bool = False) -> Undo:
        places = list(self._run.places.values())
        for place in places:
            self._run.kill(place, power=power)
        order = self._rng.sample(places, len(places))
        return lambda: [place.start() for place in order] and None

    def _blackout(self, fault: Fault, place: Place) -> Undo:
        return self._kill_all(fault, place, power=True)

    def _terminate(self, fault: Fault, place: Place) -> Undo | None:
        if not place.up:
            return None
        self._run.terminate(place)
        return place.start

    def _stop(self, fault: Fault, place: Place) -> Undo | None:
        if not place.up:
            return None
        process = place.process
        process.stop()
        return process.resume

    def _stall_follower(self, _fault: Fault, _leader: Place) -> Undo | None:
        places = [one for one in self._run.places.values() if one.joined and not one.leads]
        place = max(places, key=lambda one: len(one.node.forwarder._claims), default=None)
        if place is None or not place.node.forwarder._claims:
            return None
        process, on_repeat = place.process, self._run.web.holders.on_repeat

        def resume() -> None:
            if resume in on_repeat:
                on_repeat.remove(resume)
                self._run.log("resumed", place.name)
                process.resume()

        self._run.log("stalled", place.name)
        self._run.history.counts["stalled followers"] += 1
        process.stop()
        on_repeat.append(resume)
        for stream in self._run.web.hosts[place.name].streams.values():
            stream.time_out()  # or most runs would end before a long poll is repeated
        return resume

    def _upgrade(self, fault: Fault, place: Place) -> Undo | None:
        place.level = SUPPORTED_LEVEL
        return self._kill(fault, place)

    def _interrupt(self, fault: Fault, _place: Place) -> None:
        self._run.machines.interruptions.append(fault)

    # --- disks ---------------------------------------------------------------------------------

    def _slow_disk(self, fault: Fault, place: Place) -> Undo:
        place.disk.sync_s = fault.amount

        def undo() -> None:
            place.disk.sync_s = TYPICAL_SYNC_S

        return undo

    def _throttled_disk(self, fault: Fault, place: Place) -> Undo:
        place.disk.throttled_s = fault.amount
        return lambda: setattr(place.disk, "throttled_s", 0.0)

    def _low_disk(self, fault: Fault, place: Place) -> Undo:
        place.disk.is_low = True
        return lambda: setattr(place.disk, "is_low", False)

    def _full_disk(self, fault: Fault, place: Place) -> Undo:
        place.disk.fill()
        return place.disk.repair

    def _failing_disk(self, fault: Fault, place: Place) -> Undo:
        place.disk.break_syncs()
        return place.disk.repair

    def _rot(self, fault: Fault, place: Place) -> Undo | None:
        if not self._run.machines.may_lose_disk(place):
            return None
        self._run.log("rotten", place.name, place.disk.rot())
        return None

    def _wipe(self, fault: Fault, place: Place) -> Undo | None:
        if not self._run.machines.may_lose_disk(place):
            return None
        members = self._run.machines.checker
        members.counts["disks emptied after a change"] += members.current.index > 0
        self._run.kill(place)
        place.wipe()
        return place.start

    def _archive_fails(self, fault: Fault, place: Place, how: str = "fails") -> Undo:
        places = list(self._run.places.values()) if fault.amount else [place]

        def add(step: int) -> None:
            for one in places:
                setattr(one.archive, how, getattr(one.archive, how) + step)

        add(1)
        return lambda: add(-1)

    def _archive_hangs(self, fault: Fault, place: Place) -> Undo:
        return self._archive_fails(fault, place, "hangs")

    def _snapshot(self, fault: Fault, place: Place) -> None:
        self._run.ask_snapshot(place)

    # --- clocks --------------------------------------------------------------------------------

    def _clock(self, fault: Fault, place: Place) -> None:
        self._run.set_skew(place, place.skew_ms + int(fault.amount))

    def _clock_jump(self, fault: Fault, place: Place) -> Undo | None:
        return self._jump(fault, place) if self._run.machines.tolerates_a_fault() else None

    def _jump(self, fault: Fault, place: Place) -> Undo:
        self._run.set_jump(place, int(fault.amount))
        return lambda: self._run.set_jump(place, 0)

    def _leap(self, fault: Fault, _place: Place) -> Undo:
        undos = [self._jump(fault, place) for place in self._run.places.values()]
        return lambda: [undo() for undo in undos] and None

    # --- the network ---------------------------------------------------------------------------

    def _others(self, place: Place) -> list[str]:
        return [name for name in self._run.places if name != place.name]

    def _cut_all(self, pairs: list[tuple[str, str]]) -> Undo:
        undos = [self._run.network.cut(*pair) for pair in pairs]
        return lambda: [undo() for undo in undos] and None

    def _isolate(self, fault: Fault, place: Place) -> Undo:
        others = self._others(place)
        pairs = [(place.name, other) for other in others]
        return self._cut_all(pairs + [(b, a) for a, b in pairs])

    def _deafen(self, fault: Fault, place: Place) -> Undo:
        return self._cut_all([(other, place.name) for other in self._others(place)])

    def _partition(self, fault: Fault, _place: Place) -> Undo:
        names = self._rng.sample(list(self._run.places), len(self._run.places))
        left, right = names[: int(fault.amount)], names[int(fault.amount) :]
        pairs = [(a, b) for a in left for b in right]
        return self._cut_all(pairs + [(b, a) for a, b in pairs])

    def _cut(self, fault: Fault, place: Place) -> Undo | None:
        if place.name == fault.other:
            return None
        return self._cut_all([(place.name, fault.other)])

    def _break(self, fault: Fault, place: Place) -> None:
        if place.name != fault.other:
            self._run.network.break_link(place.name, fault.other)

    def _flap(self, fault: Fault, place: Place) -> Undo | None:
        """Cut and restore a link repeatedly."""
        if place.name == fault.other:
            return None
        run = self._run
        undo: list[Undo] = []
        over = False

        def turn() -> None:
            if undo:
                undo.pop()()
            elif not over:
                undo.append(self._cut_all([(place.name, fault.other), (fault.other, place.name)]))
            if not over:
                run.loop.call_at_for(None, run.loop.time() + fault.amount, turn)

        def end() -> None:
            nonlocal over
            over = True
            if undo:
                undo.pop()()

        turn()
        return end

    def _slow(self, fault: Fault, place: Place) -> Undo | None:
        if place.name == fault.other:
            return None
        conditions = self._run.network.between(place.name, fault.other)
        conditions.delay_s = fault.amount

        def undo() -> None:
            conditions.delay_s = DELAY_S

        return undo

    def _throttle(self, fault: Fault, place: Place) -> Undo:
        run = self._run
        pairs = [(place.name, other) for other in self._others(place)]
        links = [run.network.between(*pair) for pair in pairs + [(b, a) for a, b in pairs]]

        def set_rate(bytes_per_s: float) -> None:
            for link in links:
                run.network.set_bandwidth(link, bytes_per_s)

        set_rate(fault.amount)
        return lambda: set_rate(run.plan.bytes_per_s)

    def _between_nodes(self, field: str, amount: float) -> Undo:
        run = self._run
        links = [run.network.between(a, b) for a in run.places for b in run.places if a != b]
        for link in links:
            setattr(link, field, amount)
        return lambda: [setattr(link, field, 0.0) for link in links] and None

    def _lossy(self, fault: Fault, _place: Place) -> Undo:
        return self._between_nodes("loss", fault.amount)

    def _unordered(self, fault: Fault, _place: Place) -> Undo:
        return self._between_nodes("reordering", fault.amount)

    def _repeating(self, fault: Fault, _place: Place) -> Undo:
        return self._between_nodes("repetition", fault.amount)

    # --- clients -------------------------------------------------------------------------------

    def _lose_responses(self, fault: Fault, _place: Place) -> Undo:
        web = self._run.web
        web.response_loss = fault.amount
        return lambda: setattr(web, "response_loss", 0.0)

    def _crash_worker(self, fault: Fault, _place: Place) -> None:
        self._run.crash_worker()

    def _cut_client(self, fault: Fault, place: Place) -> Undo:
        name = self._rng.choice(self._run.client_names())
        pairs = [(name, place.name), (place.name, name)]
        if self._rng.random() < 0.5:
            pairs.pop(self._rng.randrange(2))
        return self._cut_all(pairs)
