"""The MessagePack wire format, checked by a client that shares no code with Timeball.

The client is `http.client` and the reference `msgpack` package, as in a worker written in another
language. It sends every request to a follower, so that forwarding is covered too.
"""

import asyncio
import base64
import contextlib
import http.client
import json

import msgpack
import pytest
import pytest_asyncio

from support.api_keys import WORKER
from support.certificates import trusting_context

pytestmark = pytest.mark.asyncio(loop_scope="session")

MSGPACK = "application/msgpack"
INTEGERS = [
    sign * 2**bits - step
    for bits in (0, 5, 7, 8, 15, 16, 31, 32, 63)
    for sign in (1, -1)
    for step in (0, sign)
]
SIZES = (0, 15, 16, 31, 32, 255, 256)
VALUE = {
    "integers": [*INTEGERS, 2**64 - 1],
    "floats": [0.0, -1.5, 0.1, 1e300],
    "constants": [None, True, False],
    "strings": ["é☃😀\0", *("x" * size for size in SIZES)],
    "binary": [bytes(range(size)) for size in SIZES],
    "arrays": [[1] * size for size in SIZES],
    "maps": [{str(key): key for key in range(size)} for size in SIZES],
}
"""Values on both sides of each boundary between two MessagePack encodings."""


@pytest_asyncio.fixture(loop_scope="session")
async def request_to(shared_cluster):
    """Send one request to a follower; return the status, the media type and the decoded body."""
    leader = await shared_cluster.leader()
    address = next(node.http for node in shared_cluster.settings.nodes if node.name != leader)

    def exchange(method, path, body, accept):
        packed = body if body is None or isinstance(body, bytes) else msgpack.packb(body)
        headers = {"Accept": accept} | ({"Content-Type": MSGPACK} if packed else {})
        link = http.client.HTTPSConnection(address.host, address.port, context=trusting_context())
        with contextlib.closing(link):
            link.request(method, path, packed, headers | WORKER.headers)
            response = link.getresponse()
            media_type = response.headers.get_content_type()
            decode = msgpack.unpackb if media_type.endswith("msgpack") else json.loads
            return response.status, media_type, decode(response.read())

    async def request(method, path, body=None, accept=MSGPACK):
        return await asyncio.to_thread(exchange, method, path, body, accept)

    return request


def same(left, right):
    """Equal in value and in type: `==` alone takes True for 1 and 0.0 for 0."""
    return repr(left) == repr(right)


async def test_msgpack_job_is_submitted_run_and_read_back_unchanged(request_to):
    queue = "reference-msgpack"
    status, media_type, created = await request_to(
        "POST", "/v1/jobs", {"queue": queue, "payload": VALUE}
    )
    assert (status, media_type, created["status"]) == (201, MSGPACK, "created")

    claim = {"queue": queue, "worker": "reference", "wait_ms": 30_000, "lease_ms": 600_000}
    (delivery,) = (await request_to("POST", "/v1/claims", claim))[2]["executions"]
    assert delivery["execution_id"] == created["execution_id"]
    assert same(delivery["payload"], VALUE)

    item = {"execution_id": delivery["execution_id"], "token": delivery["token"], "result": VALUE}
    reports = (await request_to("POST", "/v1/executions/complete", {"items": [item]}))[2]
    assert [report["verdict"] for report in reports["results"]] == ["accepted"]

    path = f"/v1/executions/{created['execution_id']}?consistency=strong"
    execution = (await request_to("GET", path))[2]
    assert execution["state"] == "succeeded"
    assert same(execution["result"], VALUE)

    as_json = (await request_to("GET", path, accept="application/json"))[2]
    binary = [base64.b64encode(one).decode() for one in VALUE["binary"]]
    assert same(as_json, execution | {"result": VALUE | {"binary": binary}})


async def test_non_minimal_msgpack_encodings_are_accepted(request_to):
    """Other encoders may write any valid form: here map 32, str 16, uint 64 and float 32."""
    fields = {
        "queue": b"\xda\x00\x0ereference-wide",
        "priority": b"\xcf" + (7).to_bytes(8, "big"),
        "payload": msgpack.packb(1.5, use_single_float=True),
    }
    body = b"\xdf\x00\x00\x00\x03" + b"".join(msgpack.packb(k) + v for k, v in fields.items())
    created = (await request_to("POST", "/v1/jobs", body))[2]
    job = (await request_to("GET", f"/v1/jobs/{created['job_id']}?consistency=strong"))[2]
    assert {name: job[name] for name in fields} == msgpack.unpackb(body)


async def test_msgpack_timestamp_is_preserved_and_shown_as_text_in_json(request_to):
    payload = msgpack.Timestamp(86_400, 5_000)
    created = (await request_to("POST", "/v1/jobs", {"queue": "reference", "payload": payload}))[2]
    path = f"/v1/jobs/{created['job_id']}?consistency=strong"
    assert (await request_to("GET", path))[2]["payload"] == payload
    as_json = (await request_to("GET", path, accept="application/json"))[2]
    assert as_json["payload"] == "1970-01-02T00:00:00.000005Z"


@pytest.mark.parametrize(
    ("payload", "field"),
    [
        pytest.param(b"\xa1\xff", "body", id="invalid UTF-8"),  # the body cannot be decoded
        pytest.param(msgpack.packb(msgpack.ExtType(5, b"x")), "payload", id="extension type"),
        pytest.param(msgpack.packb(float("nan")), "payload", id="NaN"),
        pytest.param(msgpack.packb({1: 2}), "payload", id="integer key"),
    ],
)
async def test_msgpack_value_without_a_json_equivalent_is_rejected(request_to, payload, field):
    body = b"\x81" + msgpack.packb("payload") + payload
    status, media_type, problem = await request_to("POST", "/v1/jobs", body)
    assert (status, media_type) == (400, "application/problem+msgpack")
    assert problem["type"] == "urn:timeball:problem:invalid-request"
    assert [error["field"] for error in problem["errors"]] == [field]
