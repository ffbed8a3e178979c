"""A field that was renamed between storing a value and reading it is warned of."""

from dataclasses import dataclass, field
from datetime import timedelta
from typing import NotRequired, TypedDict

import msgspec
import pydantic
import pytest

from timeball.client import current_execution, task
from timeball.client.testing import ImmediateCluster


@dataclass
class Charge:
    id: str
    amount_cents: int = 0


@dataclass
class Order:
    charges: dict[str, list[Charge | None]] = field(default_factory=dict)


class ChargeStruct(msgspec.Struct):
    id: str
    amount: int = msgspec.field(default=0, name="amount_cents")


class ChargeModel(pydantic.BaseModel):
    id: str
    amount_cents: int = 0


class ChargeDict(TypedDict):
    id: str
    amount_cents: NotRequired[int]


OLD = {"id": "a", "cents": 500}


def warnings_of_argument(kind, sent):
    def pay(charge):
        pass

    pay.__annotations__ = {"charge": kind}
    declared = task(pay)
    with ImmediateCluster(tasks=[declared]) as cluster:
        job = cluster.client().create(payload={"task": declared.name, "args": {"charge": sent}})
        view = cluster.client().execution(job.execution_id)
    assert view.state == "succeeded"
    return " ".join(getattr(view, "warnings", ()))


@pytest.mark.parametrize(
    ("kind", "sent"),
    [
        *((kind, OLD) for kind in (Charge, ChargeStruct, ChargeModel, ChargeDict)),
        (Order, {"charges": {"card": [None, OLD]}}),
    ],
)
def test_a_renamed_field_of_an_argument_is_warned_of(kind, sent):
    warnings = warnings_of_argument(kind, sent)
    assert "the argument 'charge' has the field 'cents'" in warnings
    assert "lacks its field 'amount" in warnings


@pytest.mark.parametrize("kind", [Charge, ChargeStruct, ChargeModel, ChargeDict])
@pytest.mark.parametrize(
    "sent", [{"id": "a"}, {**OLD, "amount_cents": 1}], ids=["added", "removed"]
)
def test_a_field_that_was_only_added_or_removed_is_not_warned_of(kind, sent):
    assert warnings_of_argument(kind, sent) == ""


@pytest.mark.parametrize("source", ["checkpoint", "message", "child"])
def test_a_renamed_field_of_a_stored_value_is_warned_of(source, caplog):
    def charge_card():
        return OLD

    def new_charge_card() -> Charge:
        raise AssertionError

    old_child, new_child = task(charge_card), task(new_charge_card)
    deployed = []

    @task
    def order() -> None:
        run = current_execution().sync
        if source == "checkpoint":
            run.checkpoint("charge", charge_card)
        elif source == "message":
            run.receive("charge", Charge)
        else:
            run.call("charge", (new_child if deployed else old_child).step())
        run.sleep("pause", timedelta(hours=1))

    with ImmediateCluster() as cluster:
        job = order.enqueue()
        if source == "message":
            cluster.client().send_message(job.execution_id, "charge", OLD)
        deployed.append(True)
        charge_card = _annotated(charge_card)
        job.result()
        assert (
            "the field 'cents', which Charge lacks, and lacks its field 'amount_cents'"
            in caplog.text
        )
        assert "'cents'" in " ".join(cluster.client().execution(job.execution_id).warnings)


def _annotated(old):
    def function() -> Charge:
        raise AssertionError

    function.__name__, function.__qualname__ = old.__name__, old.__qualname__
    return function
