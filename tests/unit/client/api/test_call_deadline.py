"""The requests of one call share its time limit."""

import contextlib

import msgspec
import pytest
from msgspec.structs import replace

from timeball.client import Client, errors, messages
from timeball.client.api.sync_client import run_sync
from timeball.client.transport.failover import FailureKind
from timeball.client.transport.flow import NoReply, Pause, Reply

TIMEOUT_MS = 3_000
RESCHEDULED = replace(errors.NotFound("it was rescheduled").problem(), replaced_by="7-2")


class SlowNode:
    """A transport whose node takes a second for each of some responses, and is then silent."""

    def __init__(self, *replies):
        self.replies, self.now_ms = list(replies), 0
        self.client = Client(
            "http://127.0.0.1:1", timeout_ms=TIMEOUT_MS, transport=self, now_ms=lambda: self.now_ms
        )

    async def drive(self, steps):
        reply = None
        with contextlib.closing(steps):
            while True:
                try:
                    reply = self._perform(steps.send(reply))
                except StopIteration as stop:
                    return stop.value

    def _perform(self, step):
        if isinstance(step, Pause):
            self.now_ms += step.pause_ms
            return None
        if self.replies and step.timeout_ms >= 1_000:
            self.now_ms += 1_000
            return self.replies.pop(0)
        self.now_ms += step.timeout_ms
        return NoReply(FailureKind.TIMED_OUT, "silent")


@pytest.mark.parametrize(
    "call",
    [
        lambda client: client.send_message("7-1", "go"),
        lambda client: client.end_sleep("7-1"),
        lambda client: client.pause_execution("7-1"),
        lambda client: client.run_now("7"),
        lambda client: client.replay(["7"]),
        lambda client: client.wait("7-1", wait_ms=0),
        lambda client: client.wait_for_reply("7-1", "m", wait_ms=0),
    ],
)
def test_a_call_of_several_requests_ends_by_one_deadline(call):
    node = SlowNode(Reply(404, "application/problem+json", msgspec.json.encode(RESCHEDULED)))
    for calls in (1, 2):  # the second has a deadline of its own
        with pytest.raises((errors.Unavailable, errors.OutcomeUnknown)):
            run_sync(call(node.client))
        assert calls * TIMEOUT_MS - 500 < node.now_ms <= calls * (TIMEOUT_MS + 5)


def test_each_page_of_a_call_has_the_whole_time_limit():
    pages = [
        messages.BulkPreview(matched=1, changed=1, asked_to_stop=0, left_alone=[], cursor=cursor)
        for cursor in (*"abcd", None)
    ]
    node = SlowNode(*(Reply(200, "application/json", msgspec.json.encode(x)) for x in pages))
    assert run_sync(node.client.preview_bulk("cancel", queue="mail")).matched == 5
