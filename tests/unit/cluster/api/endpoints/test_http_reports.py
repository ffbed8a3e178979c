"""Report batches: each item gets its own verdict, independent of the others."""

import msgspec
import pytest

from support.fixtures import call_handler
from timeball.cluster.http.messages import Request

INVALID_ID = "no execution"


def items(*execution_ids):
    return {"items": [{"execution_id": text, "token": 4096} for text in execution_ids]}


async def test_report_batch_results_are_in_the_order_of_the_items(api, log) -> None:
    hold, token = log.claimed()
    real = f"{hold[0]}-{hold[1]}"
    batch = items(INVALID_ID, real, "7-7", INVALID_ID)
    batch["items"][1]["token"] = token
    reply = await api.request("POST", "/v1/executions/start", batch)
    verdicts = [(one["execution_id"], one["verdict"]) for one in reply.body["results"]]
    assert verdicts == [
        (INVALID_ID, "unknown"),
        (real, "accepted"),
        ("7-7", "unknown"),
        (INVALID_ID, "unknown"),
    ]


@pytest.mark.parametrize("others", [(), (INVALID_ID,)])
async def test_report_batch_raises_if_the_state_machine_returns_too_few_results(
    others, services_with
) -> None:
    """The bug must surface: in compiled code, an exhausted `next` would end silently."""
    services = services_with(decide=lambda _operation: [])
    target, body = "/v1/executions/start", msgspec.json.encode(items("1-1", *others))
    request = Request("POST", target, "", {}, body, body_format="json")
    with pytest.raises(ValueError, match="zip"):
        await call_handler(services, request)
