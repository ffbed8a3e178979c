"""A create that hits a cluster limit gets an error that names the limit and the remedy."""


async def test_create_beyond_the_queue_count_limit_gets_429_naming_the_limit(api, monkeypatch):
    monkeypatch.setattr("timeball.cluster.state.schema.bounds.MAX_QUEUES", 1)
    await api.create(queue="a")
    reply = await api.request("POST", "/v1/jobs", {"queue": "b"})
    assert reply.status == 429
    assert "limit of 1 queues that hold jobs: use an existing queue" in reply.body["detail"]
    await api.create(queue="a")


async def test_create_beyond_the_pending_execution_limit_gets_429_naming_the_limit(api, log):
    log.settings(max_pending=1)
    await api.create(queue="a")
    reply = await api.request("POST", "/v1/jobs/batch", {"jobs": [{"queue": "b"}]})
    (result,) = reply.body["results"]
    assert result["problem"]["status"] == 429
    assert "limit of 1 pending executions" in result["problem"]["detail"]
