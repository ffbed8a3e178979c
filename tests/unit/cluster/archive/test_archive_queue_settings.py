"""A queue's archive limits, from the client to the replicated state."""

from datetime import timedelta

import msgspec
import pytest

from timeball.client.errors import InvalidRequest
from timeball.client.messages import QueueSettings
from timeball.client.testing import VirtualCluster
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.operations import ConfigureQueue, Idempotent, RaiseLevel
from timeball.cluster.state.schema.settings import QueueChange


async def test_queue_archive_limits_can_be_set_applied_and_reset():
    async with VirtualCluster() as cluster, cluster.client() as client:
        hour = timedelta(hours=1)
        await client.update_queue("brief", archive_keep_ms=hour, archive_max_bytes=10**6)
        view = await client.update_queue("brief", max_concurrency=2)
        assert (view.archive_keep_ms, view.archive_max_bytes) == (3_600_000, 10**6)
        for queue in ("brief", "plain"):
            await client.cancel((await client.create(queue=queue)).job_id)
        await cluster.advance(2 * hour)
        assert [one.queue async for one in client.search_executions(state="finished")] == ["plain"]
        assert (await client.update_queue("brief", archive_keep_ms=None)).archive_keep_ms is None
        assert (await client.put_queue("brief", QueueSettings())).version == 0
        with pytest.raises(InvalidRequest, match="archive_keep_ms"):
            await client.update_queue("brief", archive_keep_ms=7)


def test_queue_archive_limits_survive_a_snapshot(log):
    operation = ConfigureQueue("mail", -1, QueueChange(archive_keep_ms=5_000))
    log.apply(RaiseLevel(1, feature_levels.SUPPORTED_LEVEL))
    log.apply(operation)
    copy = StateMachine()
    copy.load(log.machine.dump())
    assert copy.configured["mail"].settings.archive_keep_ms == 5_000


def test_receipt_without_archive_limits_keeps_the_older_stored_format(log):
    log.apply(RaiseLevel(1, 3))
    pause = ConfigureQueue("mail", -1, QueueChange("paused"))
    (recorded,) = log.apply(Idempotent(request_id="r", fingerprint=b"f", operation=pause))
    assert msgspec.msgpack.decode(msgspec.structs.astuple(recorded)[1])[2] == ["paused", 0, 0, None]
