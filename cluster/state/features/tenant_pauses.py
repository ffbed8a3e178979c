"""The pauses of tenants. Only their names are stored; see `Store.is_held_by_tenant`."""

from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.bounds import MAX_KEY_CHARS, MAX_PAUSED_TENANTS
from timeball.cluster.state.schema.operations import SetTenantPaused
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.store import Store


def set_tenant_paused(store: Store, operation: SetTenantPaused) -> ChangeStatus:
    """Pause or resume a tenant. A pause needs no free memory, since a flood may have taken all."""
    tenant = operation.tenant
    if not 0 < len(tenant) <= MAX_KEY_CHARS:
        return ChangeStatus.INVALID
    if operation.paused == (tenant in store.paused_tenants):
        return ChangeStatus.UNCHANGED
    if operation.paused and len(store.paused_tenants) >= MAX_PAUSED_TENANTS:
        return ChangeStatus.FULL
    paused = dict(store.paused_tenants)
    if operation.paused:
        paused[tenant] = store.log_time_ms
    else:
        del paused[tenant]
    store.paused_tenants = paused
    return ChangeStatus.CHANGED


def _load(store: Store, record: tuple[str, int]) -> str | None:
    tenant, paused_ms = record
    if not 0 < len(tenant) <= MAX_KEY_CHARS or tenant in store.paused_tenants:
        return "the pause of a tenant is invalid or appears twice"
    store.paused_tenants[tenant] = paused_ms
    return None


def _rewind(store: Store, _from_ms: int) -> None:
    pauses = store.paused_tenants.items()
    store.paused_tenants = {tenant: min(at_ms, store.log_time_ms) for tenant, at_ms in pauses}


FEATURE: Feature = Feature(
    rules={SetTenantPaused: set_tenant_paused},
    sections=(
        Section(
            number=75,
            level=feature_levels.TENANTS,
            record_type=tuple[str, int],
            records=lambda store: store.paused_tenants.items(),
            load=_load,
        ),
    ),
    rewind=_rewind,
)
