"""Reports: the client expands a minimal response, and explains a route that a server lacks."""

from __future__ import annotations

import pytest

from timeball.client import Conflict, NotFound, SyncClient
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


def test_a_server_without_streams_tells_a_reader_to_upgrade(kit):
    with kit.serving() as peer, SyncClient(peer.url) as client:
        path = "/v1/executions/1-1/streams/a"
        peer.then(path, kit.Answer(404, kit.problem("not-found", 404, detail=f"no route {path}")))
        with pytest.raises(Conflict, match="too old for streams"):
            list(client.stream("1-1", "a"))


@pytest.mark.parametrize(
    ("path", "answer", "call"),
    [
        ("messages", (404, "not-found", "no route /v1/messages"), "send_message"),
        ("executions/1-1/end-sleep", (405, "method-not-allowed", "not allowed"), "end_sleep"),
    ],
)
def test_a_server_without_durable_tasks_is_not_mistaken_for_an_unknown_execution(
    kit, path, answer, call
):
    status, code, detail = answer
    with kit.serving() as peer, SyncClient(peer.url) as client:
        peer.then(f"/v1/{path}", kit.Answer(status, kit.problem(code, status, detail=detail)))
        with pytest.raises(Conflict, match="too old for durable tasks"):
            getattr(client, call)("1-1", "a")
        peer.then(f"/v1/{path}", kit.Answer(404, kit.problem("not-found", 404, detail="no such")))
        with pytest.raises(NotFound):
            getattr(client, call)("1-1", "a")
