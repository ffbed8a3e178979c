"""The runners' pure parts: execution details, results, timeouts, throttling and statuses."""

import time

import msgspec
import pytest

from timeball.client.handlers.attempt_output import Tail
from timeball.client.messages import SMALL_VALUE_BYTES, Delivery, StepContext
from timeball.client.runners import attempt, http_status
from timeball.client.runners.attempt import (
    MAX_OUTPUT_BYTES,
    Timeouts,
    attempt_timeouts,
    result_of,
    tail_text,
)
from timeball.client.runners.http_status import MAX_PAUSE_MS, Throttle


def delivery(**fields) -> Delivery:
    values = {
        "execution_id": "7-1764480000000", "job_id": "7", "queue": "mail", "token": 4_097,
        "attempt": 2, "max_attempts": 5, "nominal_ms": 1, "due_ms": 3, "lease_ms": 10_000,
        "timeout_ms": 0, "idempotency_key": "7-1764480000000", "payload": None, **fields,
    }  # fmt: skip
    return Delivery(**values)


# --- facts -----------------------------------------------------------------------------------


def test_environment_variables_include_every_execution_detail() -> None:
    assert attempt.environment(delivery()) == {
        "TIMEBALL_EXECUTION_ID": "7-1764480000000",
        "TIMEBALL_JOB_ID": "7",
        "TIMEBALL_QUEUE": "mail",
        "TIMEBALL_TOKEN": "4097",
        "TIMEBALL_ATTEMPT": "2",
        "TIMEBALL_MAX_ATTEMPTS": "5",
        "TIMEBALL_NOMINAL_MS": "1",
        "TIMEBALL_DUE_MS": "3",
        "TIMEBALL_TIMEOUT_MS": "0",
        "TIMEBALL_IDEMPOTENCY_KEY": "7-1764480000000",
    }


def test_a_step_gets_its_workflow_and_the_time_of_a_scheduled_run() -> None:
    plain = attempt.environment(delivery())
    named = {"TIMEBALL_WORKFLOW_ID": "wf-5", "TIMEBALL_STEP": "split/a"}
    submitted = delivery(step=StepContext("wf-5", "split/a", []))
    assert attempt.environment(submitted) == plain | named
    scheduled = delivery(step=StepContext("wf-5", "split/a", [], 60_000))
    assert attempt.environment(scheduled)["TIMEBALL_WORKFLOW_NOMINAL_MS"] == "60000"
    assert list(attempt.headers(scheduled).items())[-3:] == [
        ("Timeball-Workflow-Id", "wf-5"),
        ("Timeball-Step", "split/a"),
        ("Timeball-Workflow-Nominal-Ms", "60000"),
    ]


def test_webhook_headers_include_every_execution_detail() -> None:
    values = attempt.headers(delivery(idempotency_key="night 7"))
    assert values["Idempotency-Key"] == "night%207"
    assert values["Timeball-Execution-Id"] == "7-1764480000000"
    assert values["Timeball-Token"] == "4097"
    assert len(values) == len(attempt.FIELDS)


def test_value_invalid_in_an_environment_variable_is_named_in_the_error() -> None:
    with pytest.raises(attempt.NotTold, match="TIMEBALL_IDEMPOTENCY_KEY"):
        attempt.environment(delivery(idempotency_key="a\0b"))


def test_header_encoding_of_idempotency_keys_is_collision_free() -> None:
    keys = ["é", "%C3%A9", "a b", "a%20b", "a+b", "a\r\nb", "a", "A", "a\0"]
    values = [attempt.encode_header_value(key) for key in keys]
    assert len(set(values)) == len(keys)
    assert all(text.isascii() and text.isprintable() and " " not in text for text in values)


def test_payload_without_a_json_form_fails_permanently() -> None:
    assert attempt.payload_json({"a": [1, None, b"x"]}) == b'{"a":[1,null,"eA=="]}'
    with pytest.raises(attempt.NotTold, match="cannot be encoded as JSON"):
        attempt.payload_json({(1, 2): 3})


# --- results ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("output", "result"),
    [
        (b"", None),
        (b" \n", None),
        (b'{"sent": 3}\n', {"sent": 3}),
        (b"17", 17),
        (b"3 mails sent\n", "3 mails sent"),
        (b"a\n\nb\n", "a\n\nb"),
        (b'{"a": 1}\n{"a": 2}\n', '{"a": 1}\n{"a": 2}'),
        (b"caf\xe9", "caf\N{REPLACEMENT CHARACTER}"),
        (b"NaN", "NaN"),
        (b'"\xff"', '"\N{REPLACEMENT CHARACTER}"'),
        (b"99999999999999999999999", "99999999999999999999999"),
        (b"[" * 5_000, "[" * 5_000),
    ],
)
def test_command_output_is_parsed_as_json_or_kept_as_text(output, result) -> None:
    assert result_of(output) == result


@pytest.mark.parametrize("output", [b"x" * 70_000, b"\xff" * 65_000, b"\xe2\x82\xac" * 30_000])
def test_long_output_keeps_its_end_and_is_marked_as_truncated(output) -> None:
    tail = Tail(MAX_OUTPUT_BYTES)
    for start in range(0, len(output), 997):
        tail.add(output[start : start + 997])
    result = result_of(tail.kept, tail.dropped)
    assert len(msgspec.msgpack.encode(result)) <= SMALL_VALUE_BYTES
    assert isinstance(result, str)
    assert result.startswith("[")
    assert "bytes left out] " in result


def test_truncated_json_output_is_kept_as_text() -> None:
    assert result_of(b"17", dropped=5) == "[5 bytes left out] 17"


def test_json_output_that_exceeds_the_size_limit_is_stored_as_text() -> None:
    output = b"[" + b"1.5," * 10_000 + b"1]"
    assert len(output) < MAX_OUTPUT_BYTES
    result = result_of(output)
    assert isinstance(result, str)


def test_output_tail_keeps_only_the_last_bytes() -> None:
    tail = Tail(4)
    for part in (b"ab", b"cde", b"", b"fghijkl"):
        tail.add(part)
    assert (tail.kept, tail.dropped) == (b"ijkl", 8)


def test_tail_text_strips_whitespace_and_keeps_the_end() -> None:
    assert tail_text(b"  no such file \n", 80) == "no such file"
    assert tail_text(b"0123456789", 4) == "…789"


# --- limits ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("timeout_ms", "own_ms", "grace_ms", "expected"),
    [
        (0, None, 5_000, Timeouts(None, 5_000)),
        (0, 30_000, 5_000, Timeouts(30_000, 5_000)),
        (60_000, None, 5_000, Timeouts(54_000, 5_000)),
        (60_000, 90_000, 5_000, Timeouts(54_000, 5_000)),
        (60_000, 10_000, 5_000, Timeouts(10_000, 5_000)),
        (2_000, None, 5_000, Timeouts(1_600, 200)),
    ],
)
def test_attempt_timeouts_combine_the_job_and_runner_limits(
    timeout_ms, own_ms, grace_ms, expected
) -> None:
    assert attempt_timeouts(timeout_ms, own_ms, grace_ms) == expected


@pytest.mark.parametrize("timeout_ms", [100, 1_000, 5_000, 7_000, 60_000, 3_600_000])
@pytest.mark.parametrize("own_ms", [None, 1, 950, 5_500, 53_999, 54_001])
@pytest.mark.parametrize("grace_ms", [0, 500, 5_000, 100_000])
def test_runner_timeout_plus_grace_ends_before_the_job_timeout(
    timeout_ms, own_ms, grace_ms
) -> None:
    bound = attempt_timeouts(timeout_ms, own_ms, grace_ms)
    assert bound.run_ms is not None
    assert bound.run_ms > 0
    assert 0 <= bound.grace_ms <= grace_ms
    assert bound.run_ms + bound.grace_ms < timeout_ms
    assert own_ms is None or bound.run_ms <= own_ms


# --- throttle --------------------------------------------------------------------------------


def test_throttle_pauses_for_a_busy_server_and_halves_its_window() -> None:
    pace = Throttle(8)
    for _ in range(8):
        assert pace.wait_ms(0) == 0
        pace.sent()
    assert pace.wait_ms(0) is None, "no more than 8 at once"
    pace.back_off(100, 2_000)
    pace.ended()
    assert pace.wait_ms(100) == 2_000
    pace.back_off(200, 1_000)
    assert pace.wait_ms(1_200) == 900, "a later refusal takes nothing back"
    for _ in range(7):
        pace.ended()
    assert (pace.window, pace.wait_ms(2_100)) == (4, 0), "halved once for one burst"
    pace.succeeded()
    assert pace.window == 5
    for _ in range(9):
        pace.succeeded()
    assert pace.window == 8


def test_throttle_keeps_a_window_of_one_and_caps_its_pause() -> None:
    pace = Throttle(1)
    pace.back_off(0, 10**9)
    assert pace.window == 1
    assert pace.wait_ms(MAX_PAUSE_MS) == 0


# --- replies ---------------------------------------------------------------------------------

WALL_MS = 1_764_480_000_000
"""2025-11-30T05:20:00Z."""


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ("", 777),
        ("soon", 777),
        ("-1", 777),
        ("0", 0),
        ("120", 120_000),
        (" 7 ", 7_000),
        ("9" * 400, http_status.MAX_RETRY_AFTER_MS),
        ("Sun, 30 Nov 2025 05:21:30 GMT", 90_000),
        ("Sun, 30 Nov 2025 05:19:00 GMT", 0),
        ("Sun, 30 Nov 9999 05:19:00 GMT", http_status.MAX_RETRY_AFTER_MS),
        ("Sun, 99 Nov 2025 05:19:00 GMT", 777),
    ],
)
def test_retry_after_header_is_parsed_to_a_delay(header, expected) -> None:
    assert http_status.retry_after(header, WALL_MS, 777) == expected


@pytest.mark.parametrize(
    "header", ["Sun Nov 30 05:21:00 2025", "Sun, 30 Nov 2025 05:21:00 -0000", "00000000060"]
)
def test_retry_after_date_is_read_as_gmt_in_any_local_zone(header, monkeypatch) -> None:
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "JST-9")
        time.tzset()
        delay_ms = http_status.retry_after(header, WALL_MS, 777)
    time.tzset()
    assert delay_ms == 60_000


def outcome_of(status, body=b"", *, cut=False, location="", fatal=http_status.FATAL_STATUSES):
    return http_status.outcome_of(
        status, body, cut=cut, retry_after_ms=5, location=location, fatal=frozenset(fatal)
    )


def test_successful_response_body_becomes_the_result() -> None:
    assert outcome_of(200, b'{"id": 3}') == {"id": 3}
    assert outcome_of(204) is None
    assert outcome_of(202, b"done") == "done"
    assert outcome_of(200, b"12", cut=True) == "[cut] 12"


@pytest.mark.parametrize("status", [429, 503])
def test_busy_response_sets_the_delay_of_the_next_attempt(status) -> None:
    with pytest.raises(http_status.ServerBusy, match=f"status {status}: no") as raised:
        outcome_of(status, b"no")
    assert raised.value.after_ms == 5


@pytest.mark.parametrize("status", sorted(http_status.FATAL_STATUSES))
def test_client_error_status_fails_the_job_permanently(status) -> None:
    with pytest.raises(http_status.RequestRefused):
        outcome_of(status)


@pytest.mark.parametrize("status", [401, 403, 404, 408, 409, 423, 500, 501, 502, 504])
def test_transient_error_status_is_a_retryable_failure(status) -> None:
    with pytest.raises(http_status.RequestFailed, match=f"status {status}: why"):
        outcome_of(status, b"why")


def test_custom_fatal_statuses_replace_the_defaults() -> None:
    with pytest.raises(http_status.RequestRefused):
        outcome_of(404, fatal={404})
    with pytest.raises(http_status.RequestFailed):
        outcome_of(400, fatal={404})


def test_redirect_status_is_reported_and_not_followed() -> None:
    with pytest.raises(http_status.RequestFailed, match="redirect to /there"):
        outcome_of(302, location="/there")
