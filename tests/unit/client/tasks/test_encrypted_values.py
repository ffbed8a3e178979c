"""The manual's codec keeps a value from the cluster, and behaves as the manual says."""

import importlib
import sys
from datetime import timedelta
from io import BytesIO

import pytest

from support import samples
from support.building import ROOT
from timeball import Debounce, current_execution
from timeball.client.errors import InvalidRequest, KeyReused
from timeball.testing import SyncVirtualCluster

IBAN = "DE89370400440532013000"
OLD, NEW = "01" * 64, "02" * 64


@pytest.fixture
def recipe(tmp_path, monkeypatch):
    steps = samples.steps(ROOT / "docs/guides/personal-data.md")
    text = next(text for _, _, text in steps if "AESSIV" in text)
    (tmp_path / "recipe.py").write_text(text, "utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("VALUE_KEYS", OLD)
    yield importlib.import_module("recipe")
    del sys.modules["recipe"]


def test_value_never_reaches_the_cluster_and_outlives_a_new_key(recipe, monkeypatch):
    secret = recipe.Secret

    @recipe.app.task
    async def pay(name: str, iban: secret) -> secret:
        run = current_execution()
        copy = await run.checkpoint("copy", lambda given: secret(given.text), iban)
        other = await run.receive("other")
        return secret(copy.text + other.text)

    with SyncVirtualCluster(tasks=[recipe.app]) as cluster:
        with pytest.raises(InvalidRequest, match="Secret"):
            pay.enqueue("in the clear", IBAN)
        job = pay.enqueue("in the clear", secret(IBAN))
        cluster.run_due()
        monkeypatch.setenv("VALUE_KEYS", f"{NEW},{OLD}")
        job.send_message("other", secret(IBAN))
        assert job.result().text == IBAN * 2
        assert recipe.tidy_iban.enqueue(7, secret("")).result().text == ""
        cluster.client().backup(stored := BytesIO(), archive=False)
    assert b"in the clear" in stored.getvalue()
    assert IBAN.encode() not in stored.getvalue()


def test_repeats_are_recognised_until_the_first_key_changes(recipe, monkeypatch):
    once = recipe.tidy_iban.with_options(idempotency_key="k")
    debounced = recipe.tidy_iban.with_options(
        debounce=Debounce(delay=timedelta(hours=1), per="iban")
    )

    def enqueue(task):
        return task.enqueue(7, recipe.Secret(IBAN)).id

    with SyncVirtualCluster(tasks=[recipe.app]):
        first = enqueue(once), enqueue(debounced)
        monkeypatch.setenv("VALUE_KEYS", f"{OLD},{NEW}")
        assert (enqueue(once), enqueue(debounced)) == first
        monkeypatch.setenv("VALUE_KEYS", f"{NEW},{OLD}")
        assert enqueue(debounced) != first[1]
        with pytest.raises(KeyReused):
            enqueue(once)
