"""Idempotency keys over HTTP: valid options, errors, and the effect of repeated requests."""

from collections import Counter
from random import Random
from typing import Any

import msgspec
import pytest

from timeball.client import Client, DuplicateJob, Idempotency, KeyReused, errors
from timeball.client.transport.failover import FailureKind
from timeball.client.transport.flow import NoReply, Pause, Reply, Send
from timeball.cluster.http.messages import Request
from timeball.cluster.raft.errors import NotLeader, OutcomeUnknown
from timeball.cluster.state.schema.operations import CreateJobs

DAY_MS = 86_400_000
UNIQUE = {"until": "job_ends"}


def keyed(key: str = "k", **rule: Any) -> dict[str, Any]:
    return {"idempotency_key": key, **({"idempotency": rule} if rule else {})}


async def create(api: Any, body: Any, **headers: str) -> Any:
    return await api.request("POST", "/v1/jobs", body, **headers)


async def view(api: Any, job_id: str) -> Any:
    return (await api.request("GET", f"/v1/jobs/{job_id}")).body


# --- valid options -------------------------------------------------------------------------------


async def test_job_view_shows_idempotency_settings_until_the_key_is_released(api) -> None:
    plain = await create(api, keyed())
    short = await create(api, keyed("s", window_ms=1_000, scope="queue"))
    unique = await create(api, keyed("u", **UNIQUE))
    shown = [(await view(api, one.body["job_id"]))["idempotency"] for one in (plain, short)]
    assert shown == [
        {"scope": "cluster", "until": "window_ends", "expires_at": "2025-12-01T05:20:00.000Z"},
        {"scope": "queue", "until": "window_ends", "expires_at": "2025-11-30T05:20:01.000Z"},
    ]
    assert (await view(api, unique.body["job_id"]))["idempotency"] == {
        "scope": "cluster",
        "until": "job_ends",
        "expires_at": None,
    }
    api.pass_ms(1_000)
    await api.request("DELETE", f"/v1/jobs/{unique.body['job_id']}")
    for one in (short, unique):
        shown = await view(api, one.body["job_id"])
        assert shown["idempotency"] is None
        assert shown["idempotency_key"] is not None


async def test_idempotency_key_header_combines_with_options_in_the_body(api) -> None:
    body = {"idempotency": {"window_ms": 1_000}}
    first = await create(api, body, idempotency_key="h")
    assert first.status == 201
    assert (await create(api, body, idempotency_key="h")).body["job_id"] == first.body["job_id"]


async def test_duplicate_with_on_duplicate_reject_gets_409_naming_the_first_job(api) -> None:
    first = (await create(api, keyed(on_duplicate="reject"))).body["job_id"]
    refused = await create(api, keyed(on_duplicate="reject"))
    assert (refused.status, refused.field) == (409, "idempotency_key")
    assert refused.body["type"] == "urn:timeball:problem:duplicate-job"
    assert (refused.body["job_id"], refused.body["outcome"]) == (first, "not_applied")
    jobs = {"jobs": [{}, keyed(on_duplicate="reject"), keyed()]}
    results = (await api.request("POST", "/v1/jobs/batch", jobs)).body["results"]
    assert [one["status"] for one in results] == ["created", "refused", "duplicate"]
    problem = results[1]["problem"]
    assert (problem["job_id"], problem["errors"][0]["field"]) == (first, "jobs[1].idempotency_key")


async def test_unique_key_blocks_duplicates_until_the_job_has_ended(api) -> None:
    first = (await create(api, keyed(**UNIQUE))).body["job_id"]
    assert (await create(api, keyed(**UNIQUE))).body == {
        **(await create(api, keyed(**UNIQUE))).body,
        "status": "duplicate",
        "job_id": first,
    }
    await api.request("DELETE", f"/v1/jobs/{first}")
    assert (await create(api, keyed(**UNIQUE))).status == 201


async def test_create_beyond_the_limit_of_held_idempotency_keys_gets_429(api) -> None:
    api.log.settings(idempotency_keys_held=1)
    await create(api, keyed(**UNIQUE))
    full = await create(api, keyed("other", **UNIQUE))
    assert (full.status, full.body["type"]) == (429, "urn:timeball:problem:overloaded")
    assert "idempotency keys" in full.body["detail"]
    assert full.headers["Retry-After"] == "1"


async def test_dead_letter_replay_reports_that_another_job_holds_its_key(api) -> None:
    first = (await create(api, keyed(**UNIQUE))).body
    hold = tuple(map(int, first["execution_id"].split("-")))
    (token,) = api.log.claim(hold)
    api.log.fail(hold, token, non_retryable=True)
    other = (await create(api, keyed(**UNIQUE))).body["job_id"]
    named = {"execution_ids": [first["execution_id"]]}
    answer = await api.request("POST", "/v1/dead/replay", named)
    assert [one["status"] for one in answer.body["results"]] == ["key_taken"]
    matching = (await api.request("POST", "/v1/dead/replay-matching", {})).body
    assert (matching["matched"], matching["moved"]) == (1, 0)
    assert ["(key_taken)" in warning for warning in matching["warnings"]] == [True]
    await api.request("DELETE", f"/v1/jobs/{other}")
    answer = await api.request("POST", "/v1/dead/replay", named)
    assert [one["status"] for one in answer.body["results"]] == ["replayed"]


# --- invalid options -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({"idempotency": {}}, "idempotency"),
        (keyed(window_ms=5, until="job_ends"), "idempotency.window_ms"),
        (keyed(window_ms=30 * DAY_MS + 1), "idempotency.window_ms"),
        (keyed(window_ms=0), "idempotency.window_ms"),
        (keyed(window_ms=True), "idempotency.window_ms"),
        (keyed(scope="job"), "idempotency.scope"),
        (keyed(until="ever"), "idempotency.until"),
        (keyed(on_duplicate="replace"), "idempotency.on_duplicate"),
        (keyed(for_ms=5), "idempotency.for_ms"),
    ],
    ids=str,
)
async def test_invalid_idempotency_options_are_rejected_with_their_field(api, body, field) -> None:
    for target, asked, name in (
        ("/v1/jobs", body, field),
        ("/v1/jobs/batch", {"jobs": [{}, body]}, f"jobs[1].{field}"),
    ):
        refused = await api.request("POST", target, asked)
        assert (refused.status, refused.field) == (400, name), refused
    assert api.proposed == []


async def test_put_by_name_rejects_idempotency_keys(api) -> None:
    every = {"type": "every", "interval_ms": 1_000}
    for field in ("idempotency_key", "idempotency"):
        refused = await api.put("n", every, **{field: "k" if field[-1] == "y" else {}})
        assert refused.status == 400
        if field == "idempotency":
            assert refused.field == "idempotency"


BAD_KEYS = {
    "no characters": b'""',
    "256 characters": b'"%s"' % (b"k" * 256),
    "10^6 characters": b'"%s"' % (b"k" * 10**6),
    "a lone surrogate": b'"\\ud800"',
    "a lone low surrogate": b'"a\\udfff"',
    "no UTF-8": b'"\xed\xa0\x80"',
    "a number": b"5",
}


@pytest.mark.parametrize("key", BAD_KEYS.values(), ids=BAD_KEYS)
async def test_invalid_idempotency_key_in_the_body_is_rejected(api, key) -> None:
    refused = await api.request("POST", "/v1/jobs", b'{"idempotency_key": %s}' % key)
    # An unpaired surrogate or an invalid byte is not JSON, so the error cannot name a field.
    malformed = key.startswith((b'"\\u', b'"a\\u')) or not key.isascii()
    assert (refused.status, refused.field) == (400, "body" if malformed else "idempotency_key")
    assert api.proposed == []


@pytest.mark.parametrize(
    "key",
    ["", "k" * 256, "k" * 10**6, "a\0b", "a\nb", "a\udfffb"],
    ids=["empty", "256", "10^6", "NUL", "newline", "lone surrogate"],
)
async def test_invalid_idempotency_key_in_the_header_is_rejected(api, key) -> None:
    refused = await create(api, {}, idempotency_key=key)
    assert (refused.status, refused.field) == (400, "idempotency-key")
    assert api.proposed == []


VALID_KEYS = ["k", "k" * 255, "\U0001f553" * 255, "a\0b", "a\nb", "\u00e9", "e\u0301", "K"]


async def test_similar_looking_unicode_idempotency_keys_stay_distinct(api) -> None:
    """Keys are not normalised: composed and decomposed é, or k and K, are different keys."""
    jobs = []
    for key in VALID_KEYS:
        first, again = [await create(api, keyed(key)) for _ in range(2)]
        assert (first.status, again.status) == (201, 200)
        assert first.body["job_id"] == again.body["job_id"]
        jobs.append(first.body["job_id"])
        assert (await view(api, jobs[-1]))["idempotency_key"] == key
    assert len(set(jobs)) == len(VALID_KEYS)


# --- repeats after an unknown outcome ------------------------------------------------------------


class FaultyTransport:
    """A transport to the handlers, whose leader may die at a random point of a request."""

    def __init__(self, api: Any, seed: int) -> None:
        self.api, self.rng = api, Random(seed)
        self.seen: Counter[str] = Counter()

    async def drive(self, steps: Any) -> Any:
        try:
            step = next(steps)
            while True:
                step = steps.send(None if isinstance(step, Pause) else await self.send(step))
        except StopIteration as stop:
            return stop.value

    async def close(self) -> None:
        pass

    async def send(self, send: Send) -> Reply | NoReply:
        faults = ["", "", "unreachable", "before", "after", "refused", "lost", "committed"]
        fault = self.rng.choice(faults)
        self.seen[fault] += 1
        if fault == "unreachable":
            return NoReply(FailureKind.UNREACHABLE, "connection refused")
        if fault == "before":  # it died before it proposed
            return NoReply(FailureKind.BROKEN, "connection reset")

        def dies(operation: Any) -> None:
            if fault == "refused":
                raise NotLeader
            if fault == "committed":  # it lost leadership, and the next leader has the entry
                self.api.log.apply(operation)
            if fault in ("committed", "lost"):
                raise OutcomeUnknown("leadership changed")

        self.api.before = dies
        headers = {name.lower(): value for name, value in send.headers.items()}
        request = Request(
            method=send.method, path=send.path, headers=headers, body=send.body or b""
        )
        response = await self.api.application.handle(request)
        if response.status == 503:
            problem = msgspec.msgpack.decode(response.body)
            certain = fault == "refused"
            assert problem["outcome"] == ("not_applied" if certain else "unknown")
        if fault == "after":  # it died before it responded
            return NoReply(FailureKind.BROKEN, "connection reset")
        return Reply(response.status, response.content_type, response.body)


RULES = {
    "no key": None,
    "plain key": {"idempotency_key": "{}"},
    "window": {"idempotency_key": "{}", "idempotency": Idempotency(window_ms=DAY_MS)},
    "until the job ends": {"idempotency_key": "{}", "idempotency": Idempotency(until="job_ends")},
    "duplicates refused": {
        "idempotency_key": "{}",
        "idempotency": Idempotency(on_duplicate="reject"),
    },
}


@pytest.mark.parametrize("rule", RULES.values(), ids=RULES)
async def test_creates_retried_across_leader_failures_make_exactly_one_job_each(api, rule) -> None:
    transport = FaultyTransport(api, 4)
    made: dict[int, str] = {}
    now = iter(range(10**9))
    async with Client(
        ["http://a", "http://b", "http://c"],
        transport=transport,
        rng=Random(1),
        now_ms=lambda: next(now),
    ) as client:
        for number in range(500):
            asked = {
                name: value.format(number) if isinstance(value, str) else value
                for name, value in (rule or {}).items()
            }
            created = await client.create(payload=number, **asked)
            made[number] = created.job_id
            api.log.pass_ms(3)
    kept = api.log.machine.list_jobs(limit=10_000).items
    assert {msgspec.msgpack.decode(job.payload): str(job.id) for job in kept} == made
    assert len(kept) == 500
    assert all(transport.seen[fault] > 50 for fault in transport.seen)


async def test_idempotency_key_without_a_request_id_makes_a_retry_safe(api) -> None:
    """Without a request id, as from curl, a rejected duplicate names the first attempt's job."""

    def dies(operation: CreateJobs) -> None:
        api.before = lambda _operation: None
        api.log.apply(operation)
        raise OutcomeUnknown("leadership changed")

    for body in (keyed("a"), keyed("b", on_duplicate="reject")):
        api.before = dies
        unknown = await create(api, body)
        assert (unknown.status, unknown.body["outcome"]) == (503, "unknown")
        repeat = await create(api, body)
        job = api.log.machine.job(int(repeat.body["job_id"]))
        assert job is not None
        assert job.idempotency_key == body["idempotency_key"]
    assert len(api.log.machine.list_jobs().items) == 2


async def test_client_raises_duplicate_job_and_key_reused_for_key_conflicts(api) -> None:
    async with Client("http://a", transport=_Direct(api)) as client:
        once = Idempotency(on_duplicate="reject", scope="queue")
        first = await client.create(idempotency_key="k", idempotency=once)
        with pytest.raises(DuplicateJob) as refused:
            await client.create(idempotency_key="k", idempotency=once)
        assert refused.value.job_id == first.job_id
        assert isinstance(refused.value, errors.Conflict)
        with pytest.raises(KeyReused):
            await client.create(idempotency_key="k", idempotency=once, payload="other")


class _Direct(FaultyTransport):
    """A transport without faults."""

    def __init__(self, api: Any) -> None:
        super().__init__(api, 0)
        self.rng.choice = lambda faults: faults[0]  # type: ignore[method-assign]
