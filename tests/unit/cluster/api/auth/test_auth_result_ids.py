"""An application's key finds a job by the id that Django has given its result."""

import pytest

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import PermissionDenied

pytestmark = pytest.mark.filterwarnings("ignore:.*this node keeps no archive")

TAG = "django:" + "0123456789abcdef" * 2


async def found_by(client, **filters):
    return [one.execution_id async for one in client.search_executions(state="any", **filters)]


@virtual
async def test_role_submit_may_search_for_a_result_id_and_for_nothing_else():
    nodes = await AuthNodes().start()
    app = nodes.client(await nodes.create_key("app", "submit"))
    job = await app.create(queue="mail", tags=[TAG, "django:vip"])
    await app.create(queue="mail")

    assert await found_by(app, tag=TAG) == [job.execution_id]
    for filters in ({}, {"queue": "mail"}, {"tag": "django:vip"}, {"text": TAG}):
        with pytest.raises(PermissionDenied, match="needs the role read"):
            await found_by(app, **filters)
    other_team = nodes.client(await nodes.create_key("other", "submit", queues=["billing"]))
    assert await found_by(other_team, tag=TAG) == []
