"""The recording client's history matches what happened on the wire."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from timeball.bench.harness.recording_client import RecordingClient
from timeball.bench.verify.history import Delivered, HistoryReader, Recorder
from timeball.client import Client, messages
from timeball.client.errors import OutcomeUnknown

DELIVERY = messages.Delivery("1-0", "1", "q", 4096, 1, 3, 0, 0, 10_000, 0, "1-0", None)


async def test_delivery_of_a_retried_claim_is_recorded_with_the_first_send_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers: list[Any] = [
        OutcomeUnknown("no answer came"),
        messages.Claimed("again", [DELIVERY]),
        messages.Claimed("again", [DELIVERY]),
        messages.Claimed("other", [DELIVERY]),
    ]

    async def claim(_client: Client, **_asked: object) -> messages.Claimed:
        answer = answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        assert isinstance(answer, messages.Claimed)
        return answer

    monkeypatch.setattr(Client, "claim", claim)
    now = iter(range(100, 1_000, 100))
    path = tmp_path / "history"
    with Recorder(path, "worker", clock_us=lambda: next(now)) as recorder:
        async with RecordingClient(["http://127.0.0.1:1"], recorder) as client:
            with pytest.raises(OutcomeUnknown):
                await client.claim(worker="w", request_id="again")
            for request_id in ("again", "again", None):
                await client.claim(worker="w", request_id=request_id)
    delivered = [event for event in HistoryReader(path).read() if isinstance(event, Delivered)]
    assert [(one.claim_sent_us, one.at_us) for one in delivered] == [
        (100, 300),
        (400, 500),
        (600, 700),
    ]


async def test_only_a_heartbeat_that_extends_a_lease_is_recorded_as_a_promise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def heartbeat(_client: Client, items: Any) -> list[Any]:
        return [SimpleNamespace(lease_remaining_ms=ms) for ms in (2, 0)]

    monkeypatch.setattr(Client, "heartbeat", heartbeat)
    path = tmp_path / "history"
    with Recorder(path, "worker", clock_us=lambda: 100) as recorder:
        async with RecordingClient(["http://127.0.0.1:1"], recorder) as client:
            await client.heartbeat([messages.Hold("1-0", 4096), messages.Hold("2-0", 8192)])
    assert [(one.token, one.until_us) for one in HistoryReader(path).read()] == [(4096, 2_100)]
