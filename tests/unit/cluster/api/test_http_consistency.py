"""Read consistency: invalid parameters, which reads wait, and their errors."""

import asyncio
import re
from types import SimpleNamespace
from typing import Any

import pytest

from support.fixtures import call_handler
from timeball.client.errors import InvalidRequest, NotCaughtUp, Overloaded, Unavailable
from timeball.cluster.api.calls.consistency import wait_until_fresh
from timeball.cluster.api.errors.problems import as_timeball_error, problem_response
from timeball.cluster.api.routes import ENDPOINTS
from timeball.cluster.http.messages import Request
from timeball.cluster.raft import errors as consensus
from timeball.cluster.wire.query import QueryString

SCHEDULE_CHECK = (
    b'{"jobs": [{"name": "a", "job": {"schedule": {"type": "every", "interval_ms": 1000}}}]}'
)
BODIES = {"/v1/schedules/check": SCHEDULE_CHECK, "/v1/tasks/1/preview": b"{}"}
BODIES["/v1/waits/check"] = b'{"waits": []}'
BODIES["/v1/schedules/find"] = b'{"of_task": {"task": "remind"}}'


class Node:
    """A replica that has applied seven entries, and keeps every reader waiting."""

    applied_index = 7

    def __init__(self) -> None:
        self.reads: list[tuple[int, bool]] = []
        self.freshness: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def read(self, index: int, *, strong: bool) -> asyncio.Future[None]:
        self.reads.append((index, strong))
        return self.freshness


@pytest.mark.parametrize(
    ("parameters", "expected_reads"),
    [
        ({}, []),
        ({"consistency": "applied"}, []),
        ({"min_index": "0"}, []),
        ({"min_index": "7"}, []),
        ({"min_index": "8"}, [(8, False)]),
        ({"min_index": str(2**53 - 1), "consistency": "applied"}, [(2**53 - 1, False)]),
        ({"consistency": "strong"}, [(0, True)]),
        ({"consistency": "strong", "min_index": "5"}, [(5, True)]),
    ],
)
async def test_read_waits_only_for_strong_consistency_or_an_unapplied_min_index(
    parameters: dict[str, str], expected_reads: list[tuple[int, bool]]
) -> None:
    node: Any = Node()
    node.freshness.set_result(None)
    await wait_until_fresh(QueryString(parameters), node)
    assert node.reads == expected_reads


@pytest.mark.parametrize(
    ("name", "text"),
    [
        *(("min_index", text) for text in ("", "-1", "+1", "1.0", "1e3", " 1", "x", "٣", "0x1")),
        ("min_index", str(2**53)),
        ("min_index", "9" * 5000),
        *(("consistency", text) for text in ("", "STRONG", "weak", "strong ")),
    ],
)
async def test_invalid_consistency_parameter_is_rejected_without_waiting(
    name: str, text: str
) -> None:
    node: Any = Node()
    with pytest.raises(InvalidRequest) as refused:
        await wait_until_fresh(
            QueryString({"consistency": "strong", "min_index": "9", name: text}), node
        )
    assert [error.field for error in refused.value.errors] == [name]
    assert len(refused.value.detail) < 200
    assert not node.reads


@pytest.mark.parametrize(
    ("method", "path"),
    [(one.method, re.sub(r"{\w+}", "1", one.path)) for one in ENDPOINTS if one.kind == "read"],
)
async def test_every_read_endpoint_waits_for_freshness_before_it_reads_state(
    method: str, path: str, services_with: Any
) -> None:
    node = Node()
    services = services_with(replica=node, settings=SimpleNamespace(queues=None))
    query = "consistency=strong&min_index=9"
    body = BODIES[path] if method == "POST" else b""
    request = Request(method=method, path=path, query=query, body=body, body_format="json")
    reading = asyncio.ensure_future(call_handler(services, request))
    await asyncio.sleep(0)
    assert node.reads == [(9, True)]
    assert not reading.done(), "there is no state, so reading it would fail"
    node.freshness.set_exception(consensus.NotCaughtUp(9, 7))
    with pytest.raises(consensus.NotCaughtUp):
        await reading


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (consensus.NotCaughtUp(9, 7), NotCaughtUp),
        (consensus.NotConfirmed("no leader is known"), Unavailable),
        (consensus.TooManyReads(5), Overloaded),
    ],
)
def test_read_that_cannot_be_made_fresh_gets_503_with_retry_after(
    error: Exception, kind: type[Exception]
) -> None:
    public = as_timeball_error(error)
    assert type(public) is kind
    answer = problem_response(public, "json")
    assert (answer.status, answer.headers["Retry-After"]) == (503, "1")
