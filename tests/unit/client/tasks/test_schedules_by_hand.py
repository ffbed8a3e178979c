"""A job that is only started by hand, which users of cron write with a date that never comes."""

from datetime import timedelta

import pytest

from timeball import App, Cron
from timeball.client import InvalidRequest, Worker, use_client, validate_schedule
from timeball.client.testing import VirtualCluster


async def test_refusal_of_a_date_that_never_comes_names_a_remedy_that_works():
    remedy = "pause any schedule and use `timeball schedule trigger`"
    ran = []

    @App("shop").task
    async def reindex():
        ran.append(True)

    with pytest.raises(InvalidRequest, match=remedy):
        validate_schedule(Cron("0 0 31 2 *"))
    async with VirtualCluster() as cluster:
        with use_client(api := cluster.client()):
            with pytest.raises(InvalidRequest, match=remedy):
                await reindex.aput_schedule("by-hand", Cron("0 0 31 2 *"))
            put = await reindex.aput_schedule("by-hand", Cron("@daily"))
        await api.pause_job(put.job_id)
        async with Worker(api, tasks=[reindex]):
            await api.trigger_job(put.job_id)
            await cluster.advance(timedelta(days=3))
    assert ran == [True]
