"""A queue has one state, so its pause and its drain end each other, with a warning."""

import pytest

from timeball.client import QueueDraining
from timeball.client.testing import VirtualCluster


async def test_pause_of_a_draining_queue_logs_that_it_accepts_jobs_again(caplog):
    async with VirtualCluster() as cluster:
        client = cluster.client()
        await client.drain_queue("mail")
        with pytest.raises(QueueDraining):
            await client.create(queue="mail")
        assert "drain" not in caplog.text
        await client.pause_queue("mail")
        assert "the pause has ended the drain" in caplog.text
        assert (await client.create(queue="mail")).status == "created"
