"""Checks every grant of a named limit against a ledger of its own, which it keeps from the log.

The ledger has each cost with the log time of its lease or acquisition. The order within an entry
is not known, so what an entry gives back counts first, and a key that it configures is not judged.

What must hold:

- No window, bucket or concurrency is exceeded, and nothing is granted in a pause or a hold.
- Unused shares return, and each run of a step is paid for once.
- A run keeps the limits that it started with.
- A paused key delays no other key, and an API key gets only its own limits.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from support.sim.checks.entries import unwrapped
from timeball.client.durable.record.calls import digest_of
from timeball.cluster.state.apply.limit_usage import uses_of
from timeball.cluster.state.machine import ApplyResult, StateMachine
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.run_facts import definition_of, limits_of
from timeball.cluster.state.schema import operations
from timeball.cluster.state.schema.bounds import MAX_LOOKAHEAD_MS
from timeball.cluster.state.schema.durable import Checkpoint, CheckpointStatus
from timeball.cluster.state.schema.named_limits import (
    NO_OVERRIDE,
    Allowance,
    LimitDefinition,
    LimitKey,
    LimitUse,
    Override,
    Uses,
)
from timeball.cluster.state.schema.results import ChangeStatus, ItemResult
from timeball.cluster.state.schema.settings import RateLimit

QUOTA = " quota"
"""A task names an acquisition after the checkpoint that it pays for, with this ending."""
_KEPT_MS = 10_000
"""Longer than any period, and than the time in which any bucket empties."""
_CHANGES = (
    operations.DeclareLimit,
    operations.ConfigureLimit,
    operations.HoldLimit,
    operations.DeleteLimit,
)


@dataclass
class _Charge:
    at_ms: int
    cost: int
    is_certain: bool = True
    """False for what may be a resumption, which pays nothing (reference/edge-cases/queues.md)."""
    started_ms: int = 0
    """The start that its worker has reported, from which the cluster counts it instead."""


@dataclass
class _Grant:
    """A lease or an acquisition, with the places that it has and the costs that it has paid."""

    token: int
    places: set[LimitKey]
    charges: dict[LimitKey, _Charge]
    came_with_lease: bool = True
    is_settled: bool = False


class NamedLimitsChecker:
    """Follows the log as the first node applies it, and the steps that tasks have paid for."""

    def __init__(self, violated: Callable[[str], None]) -> None:
        self.counts: Counter[str] = Counter()
        self.state = StateMachine()
        self._violated = violated
        self._index = self._now_ms = 0
        self._definitions: dict[str, LimitDefinition] = {}
        self._overrides: dict[LimitKey, Override] = {}
        self._holds: dict[tuple[str, str | None], int] = {}
        self._held_since_ms: dict[tuple[str, str | None], int] = {}
        self._ledger: defaultdict[LimitKey, list[_Charge]] = defaultdict(list)
        self._rate_since_ms: dict[LimitKey, int] = {}
        self._leases: dict[int, _Grant] = {}
        self._acquired: dict[tuple[int, int], dict[str, _Grant]] = {}
        """By execution and checkpoint."""
        self._paid: dict[tuple[int, str], dict[LimitKey, _Charge]] = {}
        """The charges of all acquisitions, by token and checkpoint."""
        self._unspent: Counter[int] = Counter()
        """By token, the acquisitions whose steps have not run yet."""
        self._runs: Counter[tuple[str, str]] = Counter()
        self._were_idle: set[int] = set()
        self._first_uses: dict[tuple[int, int], Uses] = {}
        self._scheduled_ms: dict[tuple[LimitKey, int], int] = {}
        """By key and priority, the latest grant to a run of a schedule."""

    def is_behind_a_schedule(self, execution: Execution) -> bool:
        """Return whether a schedule of a higher priority is using a key that an execution needs.

        A lower priority gets nothing meanwhile (guides/queues.md).
        """
        needed = {
            (use.limit, use.key) for use in uses_of(execution, self._now_ms, self.state.level)
        }
        return any(
            key in needed and priority > execution.job.priority and at_ms > self._now_ms - _KEPT_MS
            for (key, priority), at_ms in self._scheduled_ms.items()
        )

    def step_runs(self, execution_id: str, token: int, name: str) -> int:
        """A function runs, which its own lease must have paid for. Return how often it has run."""
        self._runs[execution_id, name] += 1
        self.counts["limited steps"] += 1
        self._unspent[token] -= 1
        if self._unspent[token] < 0:
            self._violated(f"limit_unpaid: lease {token} of {execution_id} runs {name!r} for free")
        return self._runs[execution_id, name]

    def applied(self, index: int, entry: bytes, state: StateMachine, applied: ApplyResult) -> None:
        """Process an entry when the first node has applied it."""
        if index <= self._index:
            return
        self._index, self._now_ms, self.state = index, state.log_time_ms, state
        if not (state.limits.definitions or self._definitions):
            return
        pairs = list(zip(operations.decode_entry(entry).operations, applied.results, strict=True))
        changed = self._follow_changes(pairs)
        returned = self._follow_unstarted(pairs)
        granted: defaultdict[LimitKey, list[tuple[bool, bool]]] = defaultdict(list)
        excess: list[tuple[LimitKey, _Charge]] = []
        touched = [one for one in applied.touched if isinstance(one, Execution)]
        self._follow_leases(touched, granted)
        for execution in dict.fromkeys([*touched, *state.leased.values()]):
            returned += self._follow_acquisitions(execution, granted, excess)
        self._follow_dropped(pairs, granted)
        for key, grants in granted.items():
            if key[0] not in changed:
                self.counts["grants"] += len(grants)
                for complaint in self._judge(key, *map(any, zip(*grants, strict=True))):
                    self._violated(f"{complaint}: {key} at {index}")
        for key, charge in excess:
            self._ledger[key].append(charge)
        for key in dict.fromkeys([*returned, *granted]):
            self._check_returned(key)
        self._were_idle = {token for token, one in state.leased.items() if one.is_idle}

    # --- settings ------------------------------------------------------------------------------

    def _follow_changes(self, pairs: list[tuple[object, object]]) -> set[str]:
        """A setting is read from the state only after an operation that is about it."""
        limits, changed = self.state.limits, Counter[str]()
        rates = {key: self._rate(key) for key in self._ledger}
        for outer, result in pairs:
            operation = unwrapped(outer)
            if not isinstance(operation, _CHANGES):
                continue
            name, key = operation.name, getattr(operation, "key", None)
            self.counts[type(operation).__name__] += 1
            changed[name] += not isinstance(operation, operations.HoldLimit)
            if isinstance(operation, operations.HoldLimit):
                self._follow_hold(operation, result)
            elif key is not None:
                self._overrides[name, key] = limits.override(name, key) or NO_OVERRIDE
            elif name in limits.definitions:
                self._definitions[name] = limits.definitions[name]
            else:
                self._definitions.pop(name, None)
            if isinstance(operation, operations.DeleteLimit):  # it may be a repeat
                self._holds = {each: at for each, at in self._holds.items() if each[0] != name}
                for each in [each for each in self._overrides if each[0] == name]:
                    self._overrides[each] = limits.override(*each) or NO_OVERRIDE
        for key, before in rates.items():
            if changed[key[0]] > 1 or not counts_alike(before, self._rate(key)):
                self._rate_since_ms[key] = self._now_ms + 1
        for key, override in self._overrides.items() if changed else ():
            if (limits.override(*key) or NO_OVERRIDE) != override:
                self._violated(f"limit_override: {key} has lost {override} at {self._index}")
        return set(changed)

    def _follow_hold(self, hold: operations.HoldLimit, result: object) -> None:
        if hold.shorten:
            self._holds.pop((hold.name, hold.key), None)
        elif result in (ChangeStatus.CHANGED, ChangeStatus.UNCHANGED):
            until_ms = hold.until_ms or self._now_ms + hold.delay_ms
            if self._held_ms(hold.name, hold.key) < self._now_ms:
                self._held_since_ms[hold.name, hold.key] = self._now_ms
            self._holds[hold.name, hold.key] = max(until_ms, self._held_ms(hold.name, hold.key))

    def was_held(self, use: LimitUse, from_ms: int, to_ms: int) -> bool:
        """Return whether the latest hold of a key covers all of this time."""
        keys = (use.limit, use.key), (use.limit, None)
        return any(self._held_ms(*x) > to_ms and self._held_since_ms[x] < from_ms for x in keys)

    def _held_ms(self, name: str, key: str | None) -> int:
        return self._holds.get((name, key), 0)

    def _allowance(self, key: LimitKey) -> Allowance:
        definition = self._definitions.get(key[0])
        if definition is None:
            return Allowance()
        return self._overrides.get(key, NO_OVERRIDE).over(definition.allowance)

    def _rate(self, key: LimitKey) -> RateLimit | None:
        return self._allowance(key).rate_limit

    # --- the ledger ----------------------------------------------------------------------------

    def _charge(self, uses: Uses, is_certain: bool) -> dict[LimitKey, _Charge]:
        charges = {}
        for use in uses:
            key = use.limit, use.key
            charges[key] = _Charge(self._now_ms, use.cost, is_certain)
            self._ledger[key].append(charges[key])
        return charges

    def _follow_unstarted(self, pairs: list[tuple[object, object]]) -> list[LimitKey]:
        tokens = unstarted_tokens(pairs)
        expired = {x[2] for y, _ in pairs if isinstance(y, operations.Expire) for x in y.holds}
        acquired = [each for of_one in self._acquired.values() for each in of_one.values()]
        returned = []
        for grant in [*self._leases.values(), *acquired] if tokens else ():
            if grant.token in tokens and grant.token in self._leases and grant.came_with_lease:
                self.counts["shares given back"] += bool(grant.charges)
                for key, charge in grant.charges.items():
                    charge.is_certain = False
                    charge.cost *= grant.token in expired  # it is too late after its expiry
                    returned.append(key)
        return returned

    def _follow_leases(
        self, touched: list[Execution], granted: dict[LimitKey, list[tuple[bool, bool]]]
    ) -> None:
        """Add to `granted` whether each new lease has paid, and whether it takes a place."""
        leased = self.state.leased
        for token in [token for token in self._leases if token not in leased]:
            starts = (x.started_ms for one in touched for x in one.attempts if x.token == token)
            started_ms = next(starts, self._now_ms)
            for charge in self._leases.pop(token).charges.values():
                charge.started_ms = started_ms
        for token, execution in leased.items():
            if token in self._leases:
                continue
            is_new = token // operations.NUMBERED_PER_ENTRY == self._index
            uses = self._uses_of(execution) if is_new and not self._is_exempt(execution) else ()
            charges = self._charge(uses, _is_surely_a_start(execution))
            self._leases[token] = _Grant(token, set(charges), charges)
            if execution.job.recurrence is not None:
                for key in charges:
                    self._scheduled_ms[key, definition_of(execution).priority] = self._now_ms
            for key in self._places_of(execution) if is_new else ():
                granted[key].append((key in charges and charges[key].is_certain, True))

    def _is_exempt(self, execution: Execution) -> bool:
        """A clean-up uses only what it acquires itself (reference/edge-cases/durable-tasks.md)."""
        return execution.cleans_up

    def _uses_of(self, execution: Execution) -> Uses:
        """Return the uses of a new lease. No edit of a schedule changes those of a started run."""
        uses, run = limits_of(execution), (execution.job.id, execution.nominal_ms)
        if execution.latest.number == 1:
            self._first_uses[run] = uses
        elif self._first_uses.get(run, uses) != uses:
            self._violated(f"limit_changed: {run} has started with other limits than {uses}")
        return uses

    def _follow_acquisitions(
        self,
        execution: Execution,
        granted: dict[LimitKey, list[tuple[bool, bool]]],
        excess: list[tuple[LimitKey, _Charge]],
    ) -> list[LimitKey]:
        """Return the keys whose costs were settled."""
        if execution.table is None:
            return []
        identity, settled = (execution.job.id, execution.nominal_ms), []
        places = self._places_of(execution, as_before=True)
        before, known = self._acquired.pop(identity, {}), {}
        for name, stored in execution.table.checkpoints.items():
            if (paid := stored.acquisition) is None or stored.status is not CheckpointStatus.DONE:
                continue
            grant = before.get(name)
            if grant is None and paid.token != execution.token:  # a copy from the job it continues
                charges = self._paid[paid.token, name]
                grant = _Grant(paid.token, set(paid.places), charges, False, paid.settled)
            elif grant is None or grant.token != paid.token:
                grant = self._acquire(execution, stored, is_repeat=grant is not None)
                for key in grant.charges:
                    granted[key].append((True, key not in places and not execution.is_idle))
            known[name] = grant
            if paid.settled and not grant.is_settled:
                grant.is_settled, grant.places = True, set()
                self.counts["settled"] += 1
                for use in paid.uses:
                    charge = grant.charges[key := (use.limit, use.key)]
                    more = max(use.cost - charge.cost, 0)
                    excess.append((key, _Charge(self._now_ms, more)))
                    charge.cost = min(charge.cost, use.cost)
                    settled.append(key)
        if known:
            self._acquired[identity] = known
        return settled

    def _follow_dropped(
        self, pairs: list[tuple[object, object]], granted: dict[LimitKey, list[tuple[bool, bool]]]
    ) -> None:
        """Charge the acquisitions that no table shows, because their entry has dropped them too."""
        for operation, results in pairs:
            for written in results if isinstance(operation, operations.WriteCheckpoints) else ():
                stored = written.checkpoint
                if stored is None or stored.status is not CheckpointStatus.DONE:
                    continue
                if (paid := stored.acquisition) and (paid.token, stored.name) not in self._paid:
                    charges = self._paid[paid.token, stored.name] = self._charge(paid.uses, True)
                    for key in charges:
                        granted[key].append((True, False))

    def _acquire(self, execution: Execution, stored: Checkpoint, is_repeat: bool) -> _Grant:
        name, paid = stored.name, stored.acquisition
        with_lease = paid.token // operations.NUMBERED_PER_ENTRY == self._index
        is_renewal = name.startswith("$")
        self.counts["renewals" if is_renewal else "acquisitions"] += 1
        self.counts["acquisitions with a claim"] += with_lease
        self._unspent[paid.token] += 1
        steps = {f"$renewal-{digest_of(step + QUOTA)}" for step in execution.table.checkpoints}
        if name in steps or (is_repeat and not is_renewal):
            self._violated(f"limit_twice: job {execution.job.id} pays for {name!r} again")
        charges = self._paid[paid.token, name] = self._charge(paid.uses, True)
        places = {key for key in charges if self._allowance(key).max_concurrency}
        return _Grant(paid.token, places & {*paid.places}, charges, with_lease)

    def _places_of(self, execution: Execution, as_before: bool = False) -> set[LimitKey]:
        lease = self._leases.get(execution.token)
        places = set() if lease is None else set(lease.places)
        stored = {} if execution.table is None else execution.table.checkpoints
        for name, grant in self._acquired.get((execution.job.id, execution.nominal_ms), {}).items():
            if grant.token != execution.token and self._is_exempt(execution):
                continue
            paid = stored[name].acquisition if name in stored else None
            if as_before or (paid is not None and paid.token == grant.token and not paid.settled):
                places |= grant.places
        return places

    # --- the rules -----------------------------------------------------------------------------

    def _judge(self, key: LimitKey, has_paid: bool, takes_place: bool) -> Iterable[str]:
        name, now_ms, allowance = key[0], self._now_ms, self._allowance(key)
        if (definition := self._definitions.get(name)) is None:
            yield "limit_undeclared: a limit that does not exist is granted"
        elif definition.override.paused or self._overrides.get(key, NO_OVERRIDE).paused:
            yield "limit_paused: a paused key is granted"
        if (until_ms := max(self._held_ms(*key), self._held_ms(name, None))) > now_ms:
            yield f"limit_held: a key is granted {until_ms - now_ms} ms before its hold ends"
        if takes_place and allowance.max_concurrency:
            leased = self.state.leased.items()
            # An idle lease has no place (reference/protocol/durable-tasks.md).
            active = [x for token, x in leased if not (x.is_idle or token in self._were_idle)]
            count = sum(key in self._places_of(one) for one in active)
            self.counts["grants of the last place"] += count == allowance.max_concurrency
            if count > allowance.max_concurrency:
                yield f"limit_places: {count} leases have {allowance.max_concurrency} places"
        if has_paid and (rate := allowance.rate_limit) is not None:
            total, is_full = 0, False
            for charge in reversed(self._ledger[key]):
                if charge.at_ms < max(self._rate_since_ms.get(key, 0), now_ms - _KEPT_MS):
                    break
                total += charge.cost * charge.is_certain
                most = _most_cost(rate, now_ms - charge.at_ms)
                is_full |= total > 0.8 * most
                if total > most:
                    yield f"limit_rate: {total} in {now_ms - charge.at_ms} ms exceed {rate}"
                    break
            self.counts["grants near the rate"] += is_full

    def _check_returned(self, key: LimitKey) -> None:
        """A window counts no more than the ledger has, so what was given back can be used."""
        rate, now_ms = self._rate(key), self._now_ms
        if rate is None or rate.burst or now_ms < self._rate_since_ms.get(key, 0) + _KEPT_MS:
            return
        since_ms = now_ms - rate.per_ms - rate.per_ms // 50 - MAX_LOOKAHEAD_MS
        most = sum(
            each.cost for each in self._ledger[key] if max(each.at_ms, each.started_ms) >= since_ms
        )
        if (used := self.state.limits.usage(*key, now_ms).used) > most:
            self._violated(f"limit_kept: {key} counts {used} instead of {most} at {self._index}")


def counts_alike(before: RateLimit | None, after: RateLimit | None) -> bool:
    """Only another period or `burst` may start a count again (reference/edge-cases/queues.md)."""
    if before is None or after is None or before.burst or after.burst:
        return before == after
    return before.per_ms == after.per_ms


def _most_cost(rate: RateLimit, passed_ms: int) -> float:
    if rate.burst:
        return rate.burst + passed_ms * rate.executions / rate.per_ms
    return rate.executions if passed_ms < rate.per_ms else float("inf")


def unstarted_tokens(pairs: list[tuple[object, object]]) -> list[int]:
    """Return the leases that came back unstarted, and are free (reference/protocol/workers.md)."""
    tokens = []
    for operation, results in pairs:
        if isinstance(operation, operations.Release):
            verdicts = zip(operation.holds, results, strict=True)
            accepted = {hold[2] for hold, each in verdicts if each is ItemResult.ACCEPTED}
            tokens += sorted(accepted.intersection(operation.unstarted))
        elif isinstance(operation, operations.Suspend):
            verdicts = zip(operation.items, results, strict=True)
            tokens += [x.token for x, y in verdicts if x.unstarted and y is ItemResult.ACCEPTED]
        elif isinstance(operation, operations.Decline):
            verdicts = zip(operation.items, results, strict=True)
            tokens += [x.token for x, y in verdicts if y is ItemResult.ACCEPTED]
    return tokens


def _is_surely_a_start(execution: Execution) -> bool:
    """Judge by the attempts, not by the flag that the limit itself uses."""
    if execution.table is None or execution.latest.number == 1:
        return True
    earlier = [one for one in execution.attempts[:-1] if one.outcome is not Outcome.RELEASED]
    is_retry = bool(earlier) and earlier[-1].number == execution.latest.number - 1
    return is_retry and earlier[-1].outcome is not Outcome.SUSPENDED and not execution.cleans_up
