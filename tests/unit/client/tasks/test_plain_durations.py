"""The plain name of a duration means the same as its `_ms` name, and takes only a timedelta."""

from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

from timeball import (
    App,
    Cron,
    Debounce,
    Every,
    Outbox,
    RateLimit,
    ReceiveTimeout,
    Retry,
    RetryLater,
    Snooze,
    Workflow,
    configure,
    current_execution,
    task,
)
from timeball.client import After, At, Idempotency, Signal, current_sync_client
from timeball.testing import SyncVirtualCluster

HOUR = timedelta(hours=1)


def plain() -> None: ...


def of_task(**options):
    return task(**options)(plain).options


def of_app(**defaults):
    return App("shop", **defaults).task(plain).options


def of_app_task(**options):
    return App("shop").task(**options)(plain).options


def of_call(**options):
    return task(plain).with_options(**options).options


def of_configure(**options):
    try:
        configure(**options)
        return current_sync_client().stepped.timeout_ms
    finally:
        configure()


def of_signal(**options):
    signal = Signal()
    signal.set()
    return signal.wait_in_thread(**options)


JOB = ("timeout", "expires_after", "cleanup_timeout")
NAMES = [
    *((use, name, "") for use in (of_task, of_app, of_app_task) for name in (*JOB, "soft_timeout")),
    *((of_call, name, "") for name in JOB),
    (Retry, "initial_delay", "initial_ms"),
    (Retry, "max_delay", "max_ms"),
    (Debounce, "delay", ""),
    (Debounce, "max_wait", ""),
    (Idempotency, "window", ""),
    (partial(RateLimit, executions=1), "per", ""),
    (Every, "interval", ""),
    (partial(Every, HOUR), "jitter", ""),
    (partial(Cron, "@daily"), "catch_up_window", ""),
    (lambda **given: RetryLater(**given).after_ms, "after", ""),
    (lambda **given: Snooze(**given).delay_ms, "delay", ""),
    (lambda **given: Outbox("shop.db", **given).keep_sent_ms, "keep_sent", ""),
    (of_configure, "timeout", ""),
    (of_signal, "timeout", ""),
]


@pytest.mark.parametrize(("use", "name", "ms_name"), NAMES)
def test_plain_name_takes_only_a_timedelta(use, name, ms_name):
    ms_name = ms_name or f"{name}_ms"
    assert use(**{name: HOUR}) == use(**{ms_name: HOUR})
    with pytest.raises(TypeError, match=rf"{name} takes a timedelta, such as .*seconds=45"):
        use(**{name: 45})
    with pytest.raises(TypeError, match=f"either {name} or {ms_name}"):
        use(**{name: HOUR, ms_name: 45})


def test_list_of_delays_takes_only_timedeltas():
    assert Retry(delays=[HOUR]) == Retry(delays_ms=(HOUR,))
    for wrong in ([HOUR, 5], [None], HOUR, 5):
        with pytest.raises(TypeError, match="delays takes a"):
            Retry(delays=wrong)


def test_task_replaces_or_removes_a_default_under_either_name():
    assert App("a", timeout=HOUR).task(timeout_ms=5)(plain).options == {"timeout_ms": 5}
    assert App("a", timeout_ms=5).task(timeout=HOUR)(plain).options == {"timeout_ms": HOUR}
    assert App("a", timeout=HOUR).task(timeout=None)(plain).options == {}


def test_delay_and_run_at_are_schedules():
    moment = datetime(2030, 1, 1, tzinfo=UTC)
    assert of_call(delay=HOUR) == {"schedule": After(HOUR)}
    assert of_call(delay=timedelta()) == {"schedule": After(timedelta())}
    assert of_call(run_at=moment, delay=None) == {"schedule": At(moment)}
    for wrong, message in [
        ({"delay": 5}, "takes a timedelta"),
        ({"run_at": 5}, "takes a datetime"),
        ({"delay": HOUR, "run_at": moment}, "only one of"),
        ({"delay": HOUR, "schedule": After(delay_ms=5)}, "only one of"),
    ]:
        with pytest.raises(TypeError, match=message):
            of_call(**wrong)


def test_receive_and_result_take_only_a_timedelta(timeball_recording):
    @task
    async def waits() -> bool:
        run = current_execution()
        for receive in (run.receive, run.sync.receive):
            with pytest.raises(TypeError, match="timeout takes a timedelta"):
                receive("a", timeout=5)
        with pytest.raises(ReceiveTimeout):
            await run.receive("a", timeout=HOUR)
        return True

    handles = [waits.enqueue(), Workflow(waits.step()).enqueue()]
    timeball_recording.advance(minutes=59)
    for handle in handles:
        with pytest.raises(TimeoutError):
            handle.result(wait=timedelta())
        with pytest.raises(TypeError, match="wait takes a timedelta"):
            handle.result(wait=5)
    timeball_recording.advance(minutes=2)
    assert [handle.result() for handle in handles] == [True, True]


def test_patience_takes_only_a_timedelta():
    with pytest.raises(TypeError, match="patience takes a timedelta"):
        SyncVirtualCluster(patience=5)
    with pytest.raises(TypeError, match="either patience or patience_s"):
        SyncVirtualCluster(patience=HOUR, patience_s=5)
