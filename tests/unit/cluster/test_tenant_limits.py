"""A named limit that counts for each tenant."""

import pytest

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import InvalidRequest, Limit
from timeball.client.messages import PER_TENANT, NewJob
from timeball.cluster.state.schema import named_limits

SEATS = Limit("seats", per_tenant=True)


async def claimed_tenants(nodes):
    claim = {"worker": "w", "max_executions": 1_000, "wait_ms": 0}
    leased = (await nodes.admin("POST", "/v1/claims", claim))["executions"]
    return sorted(one.get("tenant") or "" for one in leased)


@virtual
async def test_each_tenant_has_its_own_allowance_and_jobs_without_one_pass():
    assert named_limits.PER_TENANT == PER_TENANT
    nodes = await AuthNodes("abc").start()
    client = nodes.client()
    await client.set_limit(SEATS, max_concurrency=2)
    await client.set_limit(SEATS, key=7, max_concurrency=3)
    tenants = ["", *map(str, range(50))]
    jobs = [NewJob(tenant=one, partition_key="p", limits=(SEATS.use(),)) for one in tenants]
    await client.create_many(jobs * 5)
    assert await claimed_tenants(nodes) == sorted([*tenants * 2, "7", "", "", ""])
    assert (await client.limit(SEATS, key=8)).waiting == 3
    nodes.kill((await nodes.serving()).me.name)
    assert await claimed_tenants(nodes) == []
    await client.set_limit(SEATS, key=8, max_concurrency=3)
    assert await claimed_tenants(nodes) == ["8"]


@virtual
async def test_limit_for_each_tenant_takes_no_other_key_and_no_argument_can_select_it():
    client = (await AuthNodes().start()).client()
    with pytest.raises(InvalidRequest, match="no further key"):
        await client.create(tenant="a", limits=[SEATS, SEATS.key("a")])
    assert Limit("api").per("name").use({"name": PER_TENANT}).key != PER_TENANT
    with pytest.raises(ValueError, match="no secret"):
        Limit("seats", per_tenant=True, sensitive=True)
