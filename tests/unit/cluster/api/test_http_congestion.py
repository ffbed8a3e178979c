"""A congested node rejects new jobs before it does any work on them."""

from __future__ import annotations

from typing import Any

import pytest

from support.fixtures import call_handler
from timeball.client.errors import InvalidRequest
from timeball.cluster.api.problems import as_timeball_error, problem_response
from timeball.cluster.http.messages import Request
from timeball.cluster.raft.errors import Overloaded


@pytest.mark.parametrize("path", ["/v1/jobs", "/v1/jobs/batch"])
async def test_creates_are_refused_unread_and_told_when_to_come_again(
    path: str, services_with: Any
) -> None:
    request = Request(method="POST", path=path, body=b"no JSON", body_format="json")
    with pytest.raises(Overloaded) as refused:
        await call_handler(services_with(congested=lambda: True), request)
    answer = problem_response(as_timeball_error(refused.value), "json")
    assert (answer.status, answer.headers["Retry-After"]) == (503, "1")
    with pytest.raises(InvalidRequest):
        await call_handler(services_with(congested=lambda: False), request)
