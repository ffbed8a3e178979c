"""A secret is masked wherever a task's code or an address repeats it, and a replay still has it."""

import asyncio
import logging
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from click.testing import CliRunner

from timeball.client import Client, configure, current_execution, current_sync_client, task
from timeball.client.cli.app import main
from timeball.client.handlers.log_capture import capture_log_records
from timeball.client.testing import RecordingCluster

CARD = "4111-1111-1111-1111"
log = logging.getLogger("payments")


def test_checkpoints_and_progress_are_masked_and_a_replay_gets_the_value():
    @task(sensitive=["card"])
    def pay(card: str) -> bool:
        run = current_execution()
        run.restart_value(str, None) or run.restart(card)
        receipt = run.sync.checkpoint("charge", dict, text=f"paid with {card}", cents=100)
        run.progress({"done": 1, "card": card})
        run.sync.receive("go")
        return receipt["text"] == f"paid with {card}" and run.restart_value(str, None) == card

    with RecordingCluster([pay]) as cluster:
        job = pay.enqueue(CARD)
        cluster.run_due()
        values = [each.value for each in current_sync_client().checkpoints(job.execution_id)]
        assert {"text": "paid with ***", "cents": 100} in values
        assert CARD not in repr(values)
        assert job.progress() == {"done": 1, "card": "***"}
        job.send_message("go")
        cluster.run_due()
        assert job.result() is True


def charge(card):
    log.warning("charging %s", card)


def in_pool(function, *args):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(function, *args).result()


def in_thread(function, *args):
    thread = threading.Thread(target=function, args=args)
    thread.start()
    thread.join()


def in_executor(function, *args):
    async def run():
        await asyncio.get_running_loop().run_in_executor(None, function, *args)

    in_thread(asyncio.run, run())


def in_checkpoint(start, *args):
    current_execution().sync.checkpoint("charge", lambda: start(*args))


@pytest.mark.parametrize(
    "starts",
    [
        [in_pool],
        [in_thread],
        [in_executor],
        [in_pool, in_thread],
        [in_thread, in_pool],
        [in_checkpoint, in_pool],
        [in_checkpoint, in_thread],
    ],
    ids=lambda starts: " ".join(each.__name__ for each in starts),
)
def test_what_a_tasks_threads_log_is_masked(starts, caplog):
    @task(sensitive=["card"])
    def pay(card: str) -> None:
        starts[0](*starts[1:], charge, card)

    capture_log_records()
    with RecordingCluster([pay], check_replays=False) as cluster:
        job = pay.enqueue(CARD)
        cluster.run_due()
        job.result()
    assert caplog.messages == ["charging ***"]


def test_a_shared_pool_masks_the_secret_of_each_job_and_nothing_else(caplog):
    @task(sensitive=["card"])
    def pay(card: str) -> None:
        pool.submit(charge, card).result()

    capture_log_records()
    cards = [f"card-{number:04}" for number in range(20)]
    with ThreadPoolExecutor(2) as pool, RecordingCluster([pay]) as cluster:
        for card in cards:
            pay.enqueue(card)
        cluster.run_due()
        pool.submit(charge, cards[0]).result()
    assert caplog.messages == ["charging ***"] * len(cards) + [f"charging {cards[0]}"]


def from_variable(address, monkeypatch):
    monkeypatch.setenv("TIMEBALL_URLS", address)
    with pytest.raises(ValueError, match="URL") as raised:
        Client()
    return str(raised.value)


def from_code(address, _):
    with pytest.raises(ValueError, match="URL") as raised:
        configure(address)
    return str(raised.value)


def from_command(address, _):
    result = CliRunner().invoke(main, ["queue", "list"], env={"TIMEBALL_URLS": address})
    assert "URL" in result.output
    return result.output


@pytest.mark.parametrize("error_of", [from_variable, from_code, from_command])
@pytest.mark.parametrize(
    "address",
    [
        "redis://:hunter2/rest@127.0.0.1",
        "bob:hunter2@127.0.0.1",
        "http://bob:hunter2@127.0.0.1",
        "amqp://bob:hunter2,more@127.0.0.1",
        "amqp://bob:hunter2 more@127.0.0.1",
        "http://bob:hunter2#more@127.0.0.1",
        "redis://127.0.0.1?password=hunter2",
        "Server=127.0.0.1;Password=hunter2",
    ],
)
def test_the_error_for_an_address_shows_no_password(address, error_of, monkeypatch):
    assert "hunter2" not in error_of(address, monkeypatch)
