"""A request that a proxy delivers after its repeat creates no job that was reported as refused."""

import pytest

from timeball.client import NewJob, OutcomeUnknown
from timeball.client.api.refused_jobs import with_refusals
from timeball.client.testing import VirtualCluster
from timeball.client.transport.failover import FailureKind
from timeball.client.transport.flow import NoReply


def delay_next_request(client):
    """Let the next request time out on its way. Return a function that delivers it."""
    drive, held = client._transport.drive, []

    def with_delay(steps):
        reply = None
        try:
            while True:
                step = steps.send(reply)
                if held or step.method != "POST":
                    reply = yield step
                else:
                    held.append(step)
                    reply = NoReply(FailureKind.TIMED_OUT, "in a proxy")
        except StopIteration as end:
            return end.value

    def original():
        assert (yield held[0]).status == 200

    client._transport.drive = lambda steps: drive(with_delay(steps))
    return lambda: drive(original())


@pytest.mark.parametrize("size", [10, 100_000])
@pytest.mark.parametrize("queues", ["aabbbb", "bbbbaa"])
async def test_the_original_of_a_partly_refused_batch_creates_nothing(size, queues):
    async with VirtualCluster(temporary_store=False) as cluster:
        client = cluster.client()
        await client.update_queue("b", max_bytes=1)
        deliver = delay_next_request(client)
        jobs = [NewJob(queue=x, payload="x" * size) for x in queues]
        results = await with_refusals(client.create_many(jobs))
        assert [one.status == "refused" for one in results] == [x == "b" for x in queues]
        await client.update_queue("b", max_bytes=10_000_000)
        await deliver()
        assert len([job async for job in client.jobs()]) == 2


@pytest.mark.parametrize("settings", [{"max_bytes": 1}, {"state": "draining"}])
@pytest.mark.parametrize("is_batch", [False, True])
async def test_a_refusal_that_does_not_bind_the_original_is_an_unknown_outcome(settings, is_batch):
    async with VirtualCluster() as cluster:
        client = cluster.client()
        await client.update_queue("default", **settings)
        delay_next_request(client)
        with pytest.raises(OutcomeUnknown):
            await (client.create_many([NewJob()] * 2) if is_batch else client.create())
