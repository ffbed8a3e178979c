"""Reports: the client expands a minimal response, and explains a route that a server lacks."""

from timeball.client.messages import Hold, NewJob, Success
from timeball.client.testing import VirtualCluster


async def test_minimal_response_is_expanded_to_one_result_per_report() -> None:
    async with VirtualCluster() as cluster, cluster.client() as client:
        await client.create_many([NewJob(queue="q")] * 3)
        claimed = await client.claim(queue="q", worker="w", max_executions=3)
        first, second, third = [Success(one.execution_id, one.token) for one in claimed.executions]
        stale = Success(second.execution_id, second.token + 1_000)
        reported = await client.complete([first, stale, second, first, third])
        assert [(report.execution_id, report.verdict, report.status) for report in reported] == [
            (first.execution_id, "accepted", 200),
            (second.execution_id, "stale", 409),
            (second.execution_id, "accepted", 200),
            (first.execution_id, "duplicate", 200),
            (third.execution_id, "accepted", 200),
        ]
        assert {report.place for report in reported} == {None}
        assert [report.verdict for report in await client.complete([first, second])] == [
            "duplicate"
        ] * 2
        (gone,) = await client.release([Hold(third.execution_id, third.token)])
        assert gone.verdict == "finished"
