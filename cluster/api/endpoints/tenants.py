"""Endpoints that list the tenants with the most waiting jobs, and pause and resume one."""

import heapq
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from itertools import batched

from timeball.client.errors import Conflict, InvalidRequest
from timeball.client.messages import MAX_TENANT, TenantChanged, TenantList, TenantView, tenant_text
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.spec import LIMIT_REACHED, Endpoints, Reply
from timeball.cluster.api.errors.problems import cluster_full
from timeball.cluster.api.writes.admin import Write
from timeball.cluster.state.schema.bounds import MAX_PAUSED_TENANTS
from timeball.cluster.state.schema.operations import SetTenantPaused
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.wire.query import LIMIT, TENANT
from timeball.cluster.wire.timestamps import render_optional

endpoints = Endpoints("tenants")

_ITEMS_PER_SLICE = 1_000
_SPELLINGS_SHOWN = 3
_CHANGED = {200: Reply(TenantChanged, "The tenant after the change.")}


class _Counts:
    """Executions by tenant."""

    def __init__(self) -> None:
        self.waiting = Counter[str]()
        self.due = Counter[str]()
        self.running = Counter[str]()
        self.tenants = set[str]()

    def add(self, tenant: str, *, waiting: int = 0, due: int = 0, running: int = 0) -> None:
        self.tenants.add(tenant)
        self.waiting[tenant] += waiting
        self.due[tenant] += due
        self.running[tenant] += running

    def rank(self, tenant: str) -> tuple[int, int, str]:
        return -self.waiting[tenant], -self.running[tenant], tenant


@endpoints.get(
    "/v1/tenants",
    summary="List the tenants with the most waiting jobs, and all that are paused",
    description="It counts the executions in the API key's queues.",
    permission=permissions.READ,
    parameters=(TENANT, LIMIT),
    replies={200: Reply(TenantList, "The tenants, by `waiting` and then by `running`.")},
)
async def list_tenants(call: ApiCall) -> TenantList:
    count = call.query.number(LIMIT)
    wanted = call.query.text(TENANT)
    await call.wait_until_fresh()
    counts = await _count_jobs(call)
    paused = call.services.state.paused_tenants
    # A key that is limited to queues must not learn the names of the other queues' tenants.
    names = {name for name in paused if call.scope is None or name in counts.tenants}
    warnings: tuple[str, ...] = ()
    if wanted:
        tenant = tenant_text(wanted)
        names = {tenant} if tenant in names or tenant in counts.tenants else set()
        warnings = await _warn_if_idle(call, counts, tenant)
    else:
        busiest: list[str] = []
        async for part in _in_slices(call, counts.tenants):
            busiest = heapq.nsmallest(count, [*busiest, *part], key=counts.rank)
        names.update(busiest)
    views = [
        TenantView(
            tenant=name,
            waiting=counts.waiting[name],
            due=counts.due[name],
            running=counts.running[name],
            paused_at=render_optional(paused.get(name, 0)),
        )
        for name in sorted(names, key=counts.rank)
    ]
    return TenantList(views, warnings)


async def _in_slices[T](call: ApiCall, items: Iterable[T]) -> AsyncIterator[tuple[T, ...]]:
    for part in batched(items, _ITEMS_PER_SLICE, strict=False):
        await call.services.time_slice.begin()
        yield part


async def _count_jobs(call: ApiCall) -> _Counts:
    """Count by tenant. Of the waiting executions, this reads only those that have come due."""
    state = call.services.state
    now_ms = call.services.now_ms()
    index = state.tenant_counts
    for _, bucket in index.by_time.upto(now_ms):
        async for executions in _in_slices(call, bucket):
            index.note_due(executions, now_ms)
    # All is copied at one moment, or a job that is unpacked or leased meanwhile would count twice.
    waiting = index.waiting.copy()
    delayed = index.delayed.copy()
    leased = list(state.leased.values())
    counts = _Counts()
    for line in state.packed.lines.values():
        if line.model.tenant and line.count and call.may_see(line.model):
            due = state.packed.due_count(line, now_ms)
            counts.add(line.model.tenant, waiting=line.count, due=due)
    async for groups in _in_slices(call, waiting):
        for group in groups:
            tenant, *queues = group
            if all(map(call.may_use, queues)):
                due = waiting[group] - delayed.get(group, 0)
                counts.add(tenant, waiting=waiting[group], due=due)
    async for executions in _in_slices(call, leased):
        for execution in executions:
            if execution.job.tenant and call.may_see(execution.job):
                counts.add(execution.job.tenant, running=1)
    return counts


async def _warn_if_idle(call: ApiCall, counts: _Counts, tenant: str) -> tuple[str, ...]:
    """Any name can be paused, so a mistyped one would otherwise look like a success."""
    if tenant in counts.tenants:
        return ()
    folded = tenant.strip().casefold()
    similar: list[str] = []
    async for names in _in_slices(call, counts.tenants):
        similar += [name for name in names if name.strip().casefold() == folded]
    warning = f"tenant {tenant!r} has no waiting or running jobs"
    if similar:
        spellings = " or ".join(map(repr, sorted(similar, key=counts.rank)[:_SPELLINGS_SHOWN]))
        warning += f". Names must match exactly, so you may mean {spellings}"
    return (warning,)


@endpoints.post(
    "/v1/tenants/{tenant}/pause",
    summary="Pause a tenant: accept its jobs, but start none in any queue",
    description="Running jobs go on, and cancelled ones clean up. A tenant needs no jobs for this.",
    permission=permissions.OPERATE_CLUSTER,
    idempotent=True,
    replies=_CHANGED,
    problems=(Conflict, LIMIT_REACHED),
)
async def pause_tenant(call: ApiCall) -> TenantChanged:
    return await _set_paused(call, paused=True)


@endpoints.post(
    "/v1/tenants/{tenant}/resume",
    summary="End a tenant's pause",
    permission=permissions.OPERATE_CLUSTER,
    idempotent=True,
    replies=_CHANGED,
    problems=(Conflict,),
)
async def resume_tenant(call: ApiCall) -> TenantChanged:
    return await _set_paused(call, paused=False)


async def _set_paused(call: ApiCall, *, paused: bool) -> TenantChanged:
    tenant = tenant_text(call.request.parameters["tenant"])
    if not 0 < len(tenant) <= MAX_TENANT:
        raise InvalidRequest.at("tenant", f"expected 1 to {MAX_TENANT} characters")
    status = await Write(call, ChangeStatus).propose(SetTenantPaused(tenant, paused))
    if status is ChangeStatus.FULL:
        raise cluster_full(f"{MAX_PAUSED_TENANTS:,} tenants are paused: resume some of them")
    warnings = await _warn_if_idle(call, await _count_jobs(call), tenant) if paused else ()
    is_changed = status is ChangeStatus.CHANGED
    return TenantChanged(tenant, "changed" if is_changed else "unchanged", warnings)
