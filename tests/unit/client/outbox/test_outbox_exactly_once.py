"""The rules of `state.features.outbox`, with relays that die or freeze at each step."""

import pytest

from timeball.client import Idempotency, NewJob, Workflow
from timeball.client.messages import OutboxRow
from timeball.client.outbox.own_rows import _OwnRows
from timeball.cluster.state.schema.outbox import RELEASED_KEPT

KEY = "k" * 32


class Died(Exception):
    pass


class Interrupted:
    """A client with something that happens just before or after its first send or release."""

    def __init__(self, client, method, before=lambda: None, after=lambda: None):
        self._client, self._method, self._hooks = client, method, [(before, after)]

    def __getattr__(self, name):
        def call(*args, **kwargs):
            before, after = (
                self._hooks.pop() if self._hooks and name == self._method else (int, int)
            )
            before()
            result = getattr(self._client, name)(*args, **kwargs)
            after()
            return result

        return call


def die():
    raise Died


def forget_released(client):
    for start in range(0, RELEASED_KEPT, 1_000):
        client.release_outbox_rows([f"{number:032}" for number in range(start, start + 1_000)])


def test_row_is_created_once_although_its_relay_dies_and_none_follows_for_days(shop):
    shop.commit(1)
    with shop.connection:
        Workflow(shop.send.step(2)).using(shop.connection).enqueue()
    with pytest.raises(Died):
        shop.sender(Interrupted(shop.client, "send_outbox_rows", after=die)).send()
    shop.sender().release()
    shop.cluster.advance(days=2)
    forget_released(shop.client)
    assert shop.states() == ["pending", "pending"]
    shop.outbox.relay()
    assert (shop.numbers(), shop.states()) == ([1, 2], ["done", "done"])


def test_frozen_relay_creates_nothing_after_the_cluster_has_forgotten_its_rows(shop):
    def meanwhile():
        shop.outbox.relay()
        forget_released(shop.client)

    shop.commit(1)
    shop.sender(Interrupted(shop.client, "send_outbox_rows", before=meanwhile)).send()
    assert (shop.numbers(), shop.states()) == ([1], ["done"])


def test_frozen_relay_does_not_use_a_newer_index_for_the_rest_of_its_rows(shop):
    def meanwhile():
        shop.outbox.relay()
        forget_released(shop.client)

    shop.commit(0, queue="unknown")  # its refusal comes with a newer index
    shop.commit(1), shop.commit(2)
    with shop.connection:  # this makes the relay split its request
        shop.connection.execute("UPDATE timeball_outbox SET body = x'01' WHERE id = 2")
    shop.sender(Interrupted(shop.client, "send_outbox_rows", before=meanwhile)).send()
    assert (shop.numbers(), shop.states()) == ([2], ["refused", "refused", "done"])


def test_frozen_relay_gets_the_first_result_soon_after_the_release(shop):
    shop.commit(1)
    shop.sender(Interrupted(shop.client, "send_outbox_rows", before=shop.outbox.relay)).send()
    assert (shop.numbers(), shop.states()) == ([1], ["done"])


def test_late_refusal_does_not_reopen_a_row_that_has_a_job(shop):
    def meanwhile():
        shop.cluster.advance(seconds=2)
        shop.outbox.relay()

    shop.client.create(queue="bills", idempotency_key="k", idempotency=Idempotency(window_ms=1_000))
    shop.commit(1, idempotency_key="k")
    shop.sender(Interrupted(shop.client, "send_outbox_rows", after=meanwhile)).send()
    assert shop.states() == ["done"]


def test_next_relay_releases_the_keys_of_one_that_died(shop):
    shop.commit(1)
    sender = shop.sender(Interrupted(shop.client, "release_outbox_rows", before=die))
    sender.send()
    with pytest.raises(Died):
        sender.release()
    assert shop.states() == ["sent"]
    shop.sender().release()
    assert shop.states() == ["done"]


def test_own_row_does_not_overtake_that_of_another_process(shop):
    first, _, third = (shop.commit(number).job_id.removeprefix("outbox:") for number in range(3))
    own = _OwnRows(shop.outbox.database, shop.client.stepped.connection_settings)
    shop.sender().send(lambda pending: own._first_if_own({first, third}, pending))
    assert shop.states() == ["sent", "pending", "pending"]


def test_index_from_another_cluster_is_stale(shop):
    rows = [OutboxRow(KEY, NewJob(queue="mail"))]
    sent = shop.client.send_outbox_rows(rows, seen_index=10**9)
    assert [result.status for result in sent.results] == ["stale"]
    sent = shop.client.send_outbox_rows(rows, seen_index=sent.applied_index)
    assert [result.status for result in sent.results] == ["accepted"]
