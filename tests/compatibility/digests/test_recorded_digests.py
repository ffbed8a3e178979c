"""Today's code computes the digests that earlier releases have stored, whatever a struct gains."""

import re

import msgspec
import pytest

from compatibility import facts, recorded_releases
from compatibility.digests.processes import record_digests
from support.auth_nodes import ADMIN, HOURLY, AuthNodes
from support.raft_harness import virtual
from timeball.client import SoftTimeout
from timeball.client import messages as m
from timeball.client.definitions.canonical import canonical
from timeball.client.handlers.outcomes import is_one_of
from timeball.client.tasks.envelope import Envelope
from timeball.cluster.api.encoding.codec import canonical_request, extend_checksum
from timeball.cluster.http.messages import Request
from timeball.cluster.state.schema import definitions
from timeball.cluster.state.schema.canonical import canonical_settings


def test_sample_application_has_the_digests_of_every_release():
    current, changes = record_digests(), []
    for release in recorded_releases.releases():
        recorded = recorded_releases.read(release, "digests")
        changes += [f"{release.name}: {x}" for x in facts.breaking_changes(recorded, current)]
    assert recorded
    # These records are no longer written, or only for dates. No release needs them in a replay.
    changes = [x for x in changes if not re.search(r"\$repeats-|exact (charge|child) ", x)]
    assert not changes, "\n".join(changes)


@pytest.mark.parametrize(
    "value",
    [
        m.JobPut(schedule=m.Every(interval_ms=1_000), priority=1),
        m.NewJob(),
        m.NewTaskJob(),
        m.Cron("@daily"),
        m.At(1),
        m.Retry(),
        m.TaskDefinition(),
        Envelope("mail"),
        definitions.RetryPolicy(),
        definitions.Timetable(()),
        definitions.Window("* 1 * * *"),
        definitions.Debounce(b"", 1),
    ],
    ids=lambda value: type(value).__name__,
)
def test_new_fields_change_the_canonical_form_only_if_they_are_set(value):
    kind, fields = type(value), msgspec.structs.asdict(value)
    form = canonical_settings if kind.__struct_config__.array_like else canonical
    added = {f"new_{number}": 1_000 for number in range(16)}  # enough for a longer header
    grown = type(kind)(
        kind.__name__, (kind,), {"__annotations__": dict.fromkeys(added, int), **added}
    )
    assert form(grown(**fields)) == form(value)
    assert form(grown(**fields, new_3=0)) != form(value)


@pytest.mark.parametrize("schedule", [m.At(1), m.After(delay_ms=1)])
def test_checksum_of_a_one_time_job_equals_that_of_its_canonical_form(schedule):
    """`JobParser.build` hashes the struct, which is faster. That is right only while this holds."""
    job = m.NewJob(
        schedule=schedule,
        retry=m.Retry(3),
        idempotency=m.Idempotency(),
        debounce=m.Debounce(key="a", delay_ms=1),
        limits=(m.LimitUse("api"),),
        batch=m.Batch(2),
    )
    assert extend_checksum(1, job) == extend_checksum(1, canonical_request(job))


@pytest.mark.parametrize("order", [1, -1])
@virtual
async def test_request_id_stays_valid_when_another_release_sends_another_map_header(order):
    async def put(header, queue="mail"):
        body = header + msgspec.msgpack.encode({"queue": queue, "schedule": HOURLY})[1:]
        request = Request("PUT", "/v1/jobs/by-name/nightly", "", headers, body)
        return (await node.application.handle(request)).status

    node = await (await AuthNodes().start()).serving()
    headers = {
        "authorization": f"Bearer {ADMIN}",
        "content-type": "application/msgpack",
        "timeball-request-id": "deploy-1",
    }
    first, second = (b"\x82", b"\xde\x00\x02")[::order]
    assert [await put(first), await put(second), await put(second, "other")] == [201, 201, 422]


def test_retry_policy_may_name_an_exception_by_its_released_module():
    assert is_one_of(SoftTimeout(), ["timeball.client.handlers.limits.soft_timeouts.SoftTimeout"])
