"""Who gets a copy of a reply, who may read it, and how long it stays."""

import pytest

from support.archive.durable_runs import Run
from support.raft_harness import virtual
from support.workflows.durable_driver import identity
from timeball.client import NotFound
from timeball.cluster.state.model import requests
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.durable import WriteStatus
from timeball.cluster.state.schema.requests import AwaitedReply
from timeball.cluster.state.schema.settings import QueueChange

REPLY = bytes(60_000)


def asking(driver, scope=()):
    asked, asker = driver.submit(queue="accounts"), driver.submit()
    driver.send(asked, "a")
    driver.receive(asked, "request")
    assert driver.apply(op.ExpectReply(driver.lease(asker), (*identity(asked), "a"), scope))
    return asked, asker


def copies(driver, asked):
    return [one.value for one in driver.machine.copied_replies(*identity(asked), "a")]


@pytest.mark.parametrize(("scope", "expected"), [(("q", "acc*"), [REPLY]), (("q",), [])])
def test_reply_is_copied_only_from_a_queue_that_its_asker_may_use(driver, scope, expected):
    asked, _ = asking(driver, scope)
    driver.reload()
    driver.write(asked, "reply", value=REPLY, message="$replied/a")
    assert copies(driver, asked) == expected


@pytest.mark.parametrize("end", ["store", "restart", "complete"])
def test_copy_outlasts_a_replay_and_goes_when_its_asker_is_done_with_it(driver, end):
    driver.apply(op.ConfigureQueue("q", -1, QueueChange(max_bytes=100_000)))
    asked, asker = asking(driver)
    driver.write(asked, "reply", value=REPLY, message="$replied/a")
    driver.fail(asker)
    driver.replay(asker)
    assert copies(driver, asked) == [REPLY]
    if end == "store":
        drop = (AwaitedReply(*identity(asked), "a").message,)
        assert driver.write(asker, "reply", value=REPLY, drop=drop).status is WriteStatus.STORED
        assert (asker.size < 70_000, asker.table.debt) == (True, 0)
    elif end == "restart":
        driver.suspend(asker, restart=b"\xc0")
    else:
        driver.complete(asker)
    assert not driver.machine.durable.askers


def test_restart_copies_a_reply_that_its_asker_could_not_take_before(driver, monkeypatch):
    monkeypatch.setattr(requests, "KEPT_REPLY_BYTES", 1)
    asked, asker = asking(driver)
    driver.fail(asker)
    driver.write(asked, "reply", value=REPLY, message="$replied/a")
    driver.replay(asker)
    driver.suspend(asked, restart=b"\xc0")
    assert copies(driver, asked) == [REPLY]


@virtual
async def test_copy_of_a_reply_is_read_only_with_access_to_the_asked_queue(history_nodes):
    nodes = history_nodes(keep=1)
    client = await nodes.ready()
    asker = await Run.start(client)
    await client.create(queue="accounts")
    asked = await Run.claim(client, "accounts")
    await client.send_request(asked.id, "m", message_id="a", asker=(asker.id, asker.delivery.token))
    await asked.write("reply", reply_to="a", value="secret")
    await asked.complete(None)
    await nodes.run(2, queue="other")
    assert nodes.nodes["a"].group.state.durable.askers
    assert (await client.wait_for_reply(asked.id, "a")).result == "secret"
    limited = nodes.client(key=await nodes.create_key("t", "submit", "work", queues=["mail"]))
    with pytest.raises(NotFound):
        await limited.wait_for_reply(asked.id, "a")
