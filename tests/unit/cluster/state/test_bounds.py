"""The state machine accepts everything that the API accepts: their limits agree."""

import pytest

from timeball.client import messages
from timeball.cluster.state.schema import bounds
from timeball.wheel import PRIORITIES


def test_api_and_state_machine_share_their_time_and_priority_limits():
    assert bounds.MAX_DURATION_MS == messages.MAX_DELAY_MS
    assert bounds.MAX_TIME_MS == messages.MAX_INSTANT_MS
    assert PRIORITIES == 10, "the API allows 0 to 9"


@pytest.mark.parametrize(
    ("edge", "state"),
    [
        (messages.MAX_PAYLOAD_BYTES, bounds.MAX_PAYLOAD_BYTES),
        (messages.MAX_PAYLOAD_BYTES, bounds.MAX_RESULT_BYTES),
        (messages.MAX_ERROR_TYPE, bounds.MAX_ERROR_TYPE_CHARS),
        (messages.MAX_ERROR_MESSAGE, bounds.MAX_ERROR_MESSAGE_CHARS),
        (messages.MAX_BACKTRACE, bounds.MAX_BACKTRACE_CHARS),
        (50, bounds.MAX_DELAYS),
        (16, bounds.MAX_NON_RETRYABLE_ERRORS),
        (255, bounds.MAX_KEY_CHARS),
        (128, bounds.MAX_WORKER_CHARS),
        (64, bounds.MAX_QUEUE_CHARS),
    ],
)
def test_state_machine_limits_are_at_least_the_api_limits(edge: int, state: int):
    assert edge <= state
