"""Client methods that list, pause and resume tenants."""

from timeball.client.api import facts
from timeball.client.api.base import BaseClient, log_warnings, segment
from timeball.client.errors import InvalidRequest
from timeball.client.messages import (
    Consistency,
    TenantChanged,
    TenantList,
    TenantValue,
    TenantView,
    tenant_text,
)
from timeball.client.transport.flow import HttpCall


class TenantCalls(BaseClient):
    """The methods of `Client` for tenants."""

    @facts.reads()
    async def tenants(
        self, *, limit: int = 20, consistency: Consistency = "applied", min_index: int = 0
    ) -> list[TenantView]:
        """Return the `limit` tenants with the most waiting jobs, and all that are paused."""
        fresh = self._freshness(consistency, min_index)
        found: TenantList = await self._get("/v1/tenants", TenantList, limit=limit, **fresh)
        return found.tenants

    @facts.changes()
    async def pause_tenant(self, tenant: TenantValue) -> TenantChanged:
        """Start no job of a tenant in any queue, until `resume_tenant`. Running jobs go on."""
        call = HttpCall("POST", _path(tenant, "pause"), TenantChanged)
        changed: TenantChanged = await self._call(call)
        log_warnings(list(changed.warnings))
        return changed

    @facts.changes()
    async def resume_tenant(self, tenant: TenantValue) -> TenantChanged:
        """End a tenant's pause. Like that, it needs the role `operate` for all queues."""
        return await self._call(HttpCall("POST", _path(tenant, "resume"), TenantChanged))


def _path(tenant: TenantValue, verb: str) -> str:
    text = tenant_text(tenant)
    if not text:
        raise InvalidRequest.at("tenant", "must not be empty")
    return f"/v1/tenants/{segment(text)}/{verb}"
