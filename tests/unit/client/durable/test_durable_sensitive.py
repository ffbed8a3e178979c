"""A durable call warns if it stores a sensitive argument where that is not masked."""

import pytest

from timeball.client import NewJob, current_execution, task
from timeball.client.testing import ImmediateCluster

CARD = "4111111111111111"


@task
def open_child(number: str) -> None:
    pass


@task(sensitive=["number"])
def masked_child(number: str) -> None:
    pass


def in_value(run, card):
    run.sync.checkpoint("charge", dict, receipt=[f"paid with {card}"])


def in_child(run, card):
    run.sync.call("charge", NewJob(payload=open_child.envelope(card)))


def in_name(run, card):
    with run.scope(card):
        run.sync.checkpoint("charge", dict)


def in_restart(run, card):
    if run.restart_value(int, 0) == 0:
        run.restart(int(card))


def nowhere(run, card):
    run.sync.checkpoint("charge", lambda number: number[-4:], card)
    run.sync.call("child", masked_child.step(card))
    run.sync.call("heir", open_child.step(card))


@pytest.mark.parametrize(
    ("body", "warning"),
    [
        (in_value, None),
        (in_child, "the child of call 'charge'"),
        (in_name, "the name '***/charge'"),
        (in_restart, None),
        (nowhere, None),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_a_stored_copy_of_a_sensitive_argument_is_logged_once_per_task(body, warning, caplog):
    @task(name=f"pay_{body.__name__}", sensitive=["card"])
    def pay(card: str) -> None:
        body(current_execution(), card)

    with ImmediateCluster([pay, open_child, masked_child]):
        for _ in range(2):
            pay.enqueue(CARD).result()
    logged = [line for line in caplog.messages if "repeats a sensitive argument" in line]
    assert [warning in line for line in logged] == [True] * bool(warning)
    assert CARD not in caplog.text
