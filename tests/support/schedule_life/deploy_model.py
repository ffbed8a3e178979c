"""How declared schedules follow the code (decision 0033), without any code of the product."""

from dataclasses import dataclass, field

HOLD_S = 120
MODULES = {"bill": "shop_orders", "ship": "shop_orders", "sync": "shop_crm"}
"""Each task's module. None of these can be found, as with another service's modules."""


@dataclass(frozen=True)
class Code:
    """One task in one release."""

    queue: str
    is_scheduled: bool = True
    card: int = 0
    """The argument of its schedule."""


@dataclass(eq=False)
class Fleet:
    """The workers of one region that run one release."""

    release: dict[str, Code]
    modules: frozenset[str]
    queues: frozenset[str]

    def code_of(self, task):
        return self.release.get(task) if MODULES[task] in self.modules else None

    def has_schedule(self, task):
        return (code := self.code_of(task)) is not None and code.is_scheduled

    def serves(self, task):
        return (code := self.code_of(task)) is not None and code.queue in self.queues


@dataclass
class Schedule:
    code: Code
    declared_s: float = 0
    """When running code last had it."""
    confirmed_s: float = 0
    """When one of its own workers last had it as `code`."""
    is_stopped: bool = False
    is_paused: bool = False
    former: set[Code] = field(default_factory=set)
    waiting: list[int] = field(default_factory=list)
    missed: list[int] = field(default_factory=list)
    """The times that have passed while it was stopped."""

    def switch_pause(self):
        self.is_paused = not self.is_paused
        if not self.is_paused:
            self.missed.clear()  # a resume skips the missed times


class Region:
    """A region or a service. Its schedules do not depend on what another does."""

    def __init__(self, catch_up):
        self.catch_up = catch_up
        """Each task's rule."""
        self.fleets = []
        self.schedules = {}
        self.ran = {}
        """By task and time, the argument of each run; None if the run was late."""

    def settle(self, now_s, reloaded=None):
        """Let the running fleets declare their code, and run what waits.

        `reloaded` has just started with `--reload`, so it waits for no hold.
        """
        for task in MODULES:
            self._declare(task, now_s, reloaded)
            if schedule := self.schedules.get(task):
                self._stop_or_return(task, schedule, now_s, reloaded)
                self._run(task, schedule)

    def _declare(self, task, now_s, reloaded):
        codes = [x.code_of(task) for x in self.fleets if x.has_schedule(task) and x.serves(task)]
        if not codes:
            return
        schedule = self.schedules.setdefault(task, Schedule(codes[0]))
        if schedule.code in codes:
            schedule.confirmed_s = now_s
        for code in codes:
            is_held = now_s - schedule.confirmed_s < HOLD_S
            if code.queue == schedule.code.queue:
                waits = is_held and (code == schedule.code or code in schedule.former)
                if reloaded and code == reloaded.code_of(task):
                    waits = False
            else:
                waits = is_held and not schedule.is_stopped and self._has_own_worker(task)
            if not waits:
                schedule.former.add(schedule.code)
                schedule.code = code
                schedule.confirmed_s = now_s

    def _has_own_worker(self, task):
        queue = self.schedules[task].code.queue
        return any(x.serves(task) and x.code_of(task).queue == queue for x in self.fleets)

    def _stop_or_return(self, task, schedule, now_s, reloaded):
        if any(fleet.has_schedule(task) for fleet in self.fleets):
            schedule.declared_s = now_s
            schedule.is_stopped = False
            if not schedule.is_paused:
                kept = {"all": schedule.missed, "one": schedule.missed[-1:], "none": []}
                schedule.waiting += kept[self.catch_up[task]]
                schedule.missed.clear()
        elif any(MODULES[task] in fleet.modules for fleet in self.fleets):
            if reloaded or now_s - schedule.declared_s >= HOLD_S:
                schedule.is_stopped = True

    def _run(self, task, schedule, due_s=None):
        if any(x.code_of(task) and schedule.code.queue in x.queues for x in self.fleets):
            for at_s in schedule.waiting:
                self.ran[task, at_s] = schedule.code.card if at_s == due_s else None
            schedule.waiting.clear()

    def tick(self, now_s):
        """Let a time of every schedule come."""
        for task, schedule in self.schedules.items():
            if schedule.is_stopped:
                schedule.missed.append(now_s)
            elif not schedule.is_paused:
                schedule.waiting.append(now_s)
                self._run(task, schedule, now_s)

    def would_stop(self, release):
        """Return the tasks whose schedules a deploy of this release stops."""
        scheduled = {task for task, code in release.items() if code.is_scheduled}
        return {task for task, x in self.schedules.items() if not x.is_stopped} - scheduled
