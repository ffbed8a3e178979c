"""What a lease takes from named limits and from its queue's rate limit, and what it gives back.

A lease is granted only if its queue and all its uses allow it, and then takes from all of them.
A start pays the costs of its job. Every lease takes a place of each key, also a resumption.

An `ACQUIRE` checkpoint adds uses. It is granted to the running lease if they fit and it has its
turn. Otherwise the execution suspends, and its next lease is admitted together with them.

A clean-up has a deadline, and may have to free what others wait for. So its lease uses only an
`ACQUIRE` that the clean-up itself waits for.

An execution takes one place of a key however often it acquires, so it cannot wait for itself. A
suspended execution and an idle lease have no place. Each lease records what it took, because its
job may be edited meanwhile.
"""

# Compiled with mypyc.

from msgspec.structs import replace

from timeball.cluster.state.apply import queues
from timeball.cluster.state.apply.durable import tables
from timeball.cluster.state.indexes.named_limits import TOO_MANY_KEYS, Obstacle
from timeball.cluster.state.model.attempts import Attempt
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.run_facts import limits_of
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.durable import Checkpoint, CheckpointStatus, WriteStatus
from timeball.cluster.state.schema.named_limits import (
    Acquisition,
    LeaseShare,
    LimitKey,
    LimitUse,
    Uses,
)
from timeball.cluster.state.store import Store


def uses_of(execution: Execution, now_ms: int, level: int) -> Uses:
    """Return what the next lease of a scheduled execution needs, if it is granted at `now_ms`."""
    uses = limits_of(execution)
    table = execution.table
    if table is None or not (uses or table.places or table.waiting_for):
        return uses
    costs = {(use.limit, use.key): 0 if table.continues else use.cost for use in uses}
    for place in _acquired_places(execution):
        costs.setdefault(place, 0)
    if _is_exempt(execution, level):
        costs.clear()
    awaited = table.awaited_acquire(now_ms)
    if awaited is not None:
        for use in _acquisition(awaited).uses:
            costs[use.limit, use.key] = costs.get((use.limit, use.key), 0) + use.cost
    return tuple([LimitUse(limit, key, cost) for (limit, key), cost in costs.items()])


def obstacles_of(store: Store, execution: Execution, now_ms: int) -> list[Obstacle]:
    """Return the keys that do not allow the next lease of a scheduled execution."""
    found: list[Obstacle] = []
    for use in uses_of(execution, now_ms, store.level):
        if (obstacle := store.limits.obstacle(use, now_ms)) is not None:
            found.append(obstacle)
        elif store.limits.lacks_memory(use):
            found.append(Obstacle(use.limit, use.key, TOO_MANY_KEYS))
    return found


def admit(store: Store, execution: Execution, token: int, claimed_ms: int) -> bool:
    """Return whether all limits allow this lease now. If so, take its share of each."""
    may_acquire = execution.table is not None  # an `ACQUIRE` checkpoint uses limits too
    options = execution.job.options
    has_key = options is not NO_OPTIONS and options.concurrency_key != ""
    if not (may_acquire or has_key or store.configured or limits_of(execution)):
        return True
    limits = store.limits
    now_ms = store.log_time_ms
    uses = uses_of(execution, now_ms, store.level)
    for use in uses:
        if limits.obstacle(use, now_ms) is not None:
            return False
        # The lease is ahead of its due time, and a token bucket cannot count a start in the future.
        if claimed_ms > now_ms and limits.is_bucket(use):
            return False
    # This charges the queue's rate when it passes, so it must be the last check.
    if not queues.admit(store, execution, claimed_ms):
        return False
    if uses:
        for use in uses:
            limits.charge(use, now_ms, claimed_ms)
        awaited = None if execution.table is None else execution.table.awaited_acquire(now_ms)
        if awaited is not None:
            _grant(store, execution, awaited, token)
        own = limits_of(execution)
        paid = () if queues.is_resumption(execution) else own
        name = "" if awaited is None else awaited.name
        places = _places(execution, own)
        if _is_exempt(execution, store.level):
            admitted = [(use.limit, use.key) for use in uses]
            paid = ()
            places = tuple([place for place in places if place in admitted])
        # The share is what `give_back` returns, and what the end of the lease frees.
        limits.set_share(token, LeaseShare(token, places, paid, name), True)
    return True


def note_start(store: Store, execution: Execution, attempt: Attempt) -> None:
    """Tell the rate limits when an attempt started, according to its worker."""
    now_ms = store.log_time_ms
    # A prefetched job starts later than its lease, and a rate must hold for the real starts.
    claimed_ms = attempt.claimed_ms
    started_ms = attempt.started_ms
    if (meter := queues.charged_meter(store, execution)) is not None:
        meter.note_start(now_ms, claimed_ms, started_ms, 1)
    if (share := store.limits.shares.get(attempt.token)) is not None:
        for use in share.paid:
            store.limits.correct(use, now_ms, claimed_ms, started_ms)


def give_back(store: Store, execution: Execution) -> None:
    """Return the costs of a lease that is about to end without having started."""
    # A late report may follow the lease's expiry, which has already dropped its share.
    if store.level < feature_levels.UNUSED_LEASES or execution.token not in store.leased:
        return
    now_ms = store.log_time_ms
    claimed_ms = execution.latest.claimed_ms
    if (meter := queues.charged_meter(store, execution)) is not None:
        meter.give_back(now_ms, claimed_ms, 1)
    share = store.limits.shares.get(execution.token)
    table = execution.table
    if share is None:
        return
    uses = share.paid
    granted = None if table is None else table.checkpoints.get(share.acquired)
    if granted is not None and granted.acquisition is not None:
        uses += granted.acquisition.uses
        # The task has never seen the grant, so the next lease must acquire and pay again.
        reopen(store, execution, granted, granted.acquisition.uses)
    for use in uses:
        store.limits.correct(use, now_ms, claimed_ms)


def try_acquire(store: Store, execution: Execution, checkpoint: Checkpoint) -> Checkpoint:
    """Grant a pending `ACQUIRE` to the running lease, if all its uses fit. Return it as stored."""
    if checkpoint.status is not CheckpointStatus.PENDING or checkpoint.acquisition is None:
        return checkpoint
    limits = store.limits
    now_ms = store.log_time_ms
    uses = checkpoint.acquisition.uses
    for use in uses:
        own_places = int(limits.has_place(execution, use.limit, use.key))
        if limits.obstacle(use, now_ms, -own_places) is not None:
            return checkpoint
    for use in uses:
        limits.charge(use, now_ms, now_ms)
    checkpoint = _grant(store, execution, checkpoint, execution.token)
    share = limits.shares.get(execution.token) or LeaseShare(execution.token, ())
    places = tuple(dict.fromkeys([*share.places, *_acquisition(checkpoint).places]))
    if places:
        limits.set_share(share.token, replace(share, places=places), not execution.is_idle)
    store.touched.append(execution)
    return checkpoint


def reopen(store: Store, execution: Execution, checkpoint: Checkpoint, uses: Uses) -> Checkpoint:
    """Make an `ACQUIRE` pending again."""
    table = tables.table_of(store, execution)
    head = checkpoint.name, checkpoint.kind, CheckpointStatus.PENDING, checkpoint.created_ms
    pending = Checkpoint(
        *head,
        call_hash=checkpoint.call_hash,
        origin=checkpoint.origin,
        acquisition=Acquisition(uses),
    )
    table.put(pending)
    table.recent_failures = [name for name in table.recent_failures if name != pending.name]
    store.recharge(execution)
    leave_places(store, execution)
    return pending


def settle(store: Store, execution: Execution, name: str, real: Uses) -> WriteStatus:
    """Correct the costs of an `ACQUIRE`, and free its places.

    An excess is charged even beyond the rate, because it has been spent.
    """
    table = execution.table
    now_ms = store.log_time_ms
    known = None if table is None else table.checkpoints.get(name)
    if table is None or known is None or known.status is not CheckpointStatus.DONE:
        return WriteStatus.INVALID
    before = known.acquisition
    if before is None:
        return WriteStatus.OTHER_KIND
    if before.settled:
        return WriteStatus.DUPLICATE
    uses = {(use.limit, use.key): use for use in before.uses + real}
    # A settlement may change costs, but must not name a key that was not acquired.
    if len(uses) > len(before.uses):
        return WriteStatus.INVALID
    for charged in before.uses:
        excess = uses[charged.limit, charged.key].cost - charged.cost
        if excess > 0:
            store.limits.charge(replace(charged, cost=excess), now_ms, now_ms)
        else:
            store.limits.correct(replace(charged, cost=-excess), now_ms, known.finished_ms)
    table.put(replace(known, acquisition=Acquisition(tuple(uses.values()), (), True, before.token)))
    if before.places:
        leave_places(store, execution)
    return WriteStatus.STORED


def leave_places(store: Store, execution: Execution) -> None:
    """Free the places of a lease that neither its job nor an unsettled `ACQUIRE` needs."""
    share = store.limits.shares.get(execution.token)
    if share is not None:
        needed = _places(execution, share.paid + limits_of(execution))
        places = tuple([place for place in share.places if place in needed])
        store.limits.set_share(share.token, replace(share, places=places), not execution.is_idle)


def _is_exempt(execution: Execution, level: int) -> bool:
    """Whether the next lease is for a clean-up that passes its job's limits."""
    cleans_up = execution.table is not None and execution.table.cleanup is not None
    return cleans_up and level >= feature_levels.UNLIMITED_CLEANUPS


def _grant(store: Store, execution: Execution, checkpoint: Checkpoint, token: int) -> Checkpoint:
    uses = _acquisition(checkpoint).uses
    places: list[LimitKey] = []
    for use in uses:
        allowance = store.limits.allowance(use.limit, use.key)
        if allowance is not None and allowance.max_concurrency:
            places.append((use.limit, use.key))
    acquisition = Acquisition(uses, tuple(places), token=token)
    granted = replace(checkpoint, status=CheckpointStatus.DONE, acquisition=acquisition)
    return tables.settle(store, execution, granted)


def _places(execution: Execution, own: Uses) -> tuple[LimitKey, ...]:
    places = [(use.limit, use.key) for use in own]
    if execution.table is None:  # it has acquired nothing
        return tuple(places)
    return tuple(dict.fromkeys(places + _acquired_places(execution)))


def _acquired_places(execution: Execution) -> list[LimitKey]:
    table = execution.table
    # A node that has loaded a snapshot may have them in another order.
    return [] if table is None else sorted(table.places)


def _acquisition(checkpoint: Checkpoint) -> Acquisition:
    assert checkpoint.acquisition is not None
    return checkpoint.acquisition
