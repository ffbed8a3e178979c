"""Endpoints that list the tenants with the most waiting jobs, and pause and resume one."""

import heapq
from collections import Counter
from itertools import chain, islice

from timeball.client.errors import Conflict, InvalidRequest
from timeball.client.messages import MAX_TENANT, TenantChanged, TenantList, TenantView, tenant_text
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.spec import LIMIT_REACHED, Endpoints, Reply
from timeball.cluster.api.errors.problems import cluster_full
from timeball.cluster.api.writes.admin import Write
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema.bounds import MAX_PAUSED_TENANTS
from timeball.cluster.state.schema.operations import SetTenantPaused
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.wire.query import LIMIT, TENANT
from timeball.cluster.wire.timestamps import render_optional

endpoints = Endpoints("tenants")

_JOBS_PER_SLICE = 2_000
_CHANGED = {200: Reply(TenantChanged, "The tenant after the change.")}


@endpoints.get(
    "/v1/tenants",
    summary="List the tenants with the most waiting jobs, and all that are paused",
    description="The node reads every due execution. It counts those in the API key's queues.",
    permission=permissions.READ,
    parameters=(TENANT, LIMIT),
    replies={200: Reply(TenantList, "The tenants, by `waiting` and then by `running`.")},
)
async def list_tenants(call: ApiCall) -> TenantList:
    count = call.query.number(LIMIT)
    wanted = call.query.text(TENANT)
    await call.wait_until_fresh()
    waiting, running = await _count_jobs(call)
    paused = call.services.state.paused_tenants

    def rank(tenant: str) -> tuple[int, int, str]:
        return -waiting[tenant], -running[tenant], tenant

    active = {*waiting, *running} - {""}
    # A key that is limited to queues must not learn the names of the other queues' tenants.
    visible = active.union(paused) if call.scope is None else active
    names = {*heapq.nsmallest(count, active, key=rank), *visible.intersection(paused)}
    if wanted:
        names = visible & {tenant_text(wanted)}
    views = [
        TenantView(name, waiting[name], running[name], render_optional(paused.get(name, 0)))
        for name in sorted(names, key=rank)
    ]
    return TenantList(views)


async def _count_jobs(call: ApiCall) -> tuple[Counter[str], Counter[str]]:
    """Count the due and the leased executions by tenant. An index would cost every job."""
    services = call.services
    now_ms = services.now_ms()
    waiting = Counter[str]()
    running = Counter[str]()
    packed = services.state.packed
    for line in packed.lines.values():
        if call.may_see(line.model) and (count := packed.due_count(line, now_ms)):
            waiting[line.model.tenant] += count
    due = chain.from_iterable(bucket for _, bucket in services.state.pending.upto(now_ms))
    leased = iter(list(services.state.leased.values()))
    for counts, executions in ((waiting, due), (running, leased)):
        while part := list(islice(executions, _JOBS_PER_SLICE)):
            if counts is waiting:
                part = [x for x in part if x.state is ExecutionState.SCHEDULED]
                part = [x for x in part if x.due_ms <= now_ms]
            if call.scope is not None:
                part = [x for x in part if call.may_see(x.job)]
            counts.update([x.job.tenant for x in part])
            await services.time_slice.begin()
    return waiting, running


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
    return TenantChanged(tenant, "changed" if status is ChangeStatus.CHANGED else "unchanged")
