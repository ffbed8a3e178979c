"""The verdict of `make cost`. A release check runs that target itself, and so its loads."""

import tomllib

import pytest

from cost.budget import BUDGET, RULE, check, record
from cost.measure import LOADS

TOOLS = {"python": "3.14.8"}


@pytest.fixture
def file(tmp_path):
    record(tmp_path / "budget.toml", {"worker": 50_000, "steady": 100_000}, TOOLS)
    return tmp_path / "budget.toml"


def test_two_percent_over_budget_passes(file, capsys):
    check(file, {"worker": 51_000}, TOOLS)
    expected = "worker: 51,000 instructions per execution, +2.0% against 50,000\n"
    assert capsys.readouterr().out == expected


def test_more_fails_even_if_another_load_has_become_cheaper(file, capsys):
    with pytest.raises(SystemExit, match=rf"over budget: worker\. .*{RULE}"):
        check(file, {"worker": 51_001, "steady": 80_000}, TOOLS)
    assert "To keep this gain" in capsys.readouterr().out


def test_load_without_a_budget_fails(file):
    with pytest.raises(SystemExit, match="over budget: new"):
        check(file, {"new": 1}, TOOLS)


def test_another_toolchain_is_named_and_the_budget_still_applies(file, capsys):
    check(file, {"worker": 50_000}, {"python": "3.15.0"})
    assert "python: 3.15.0 (recorded: 3.14.8)" in capsys.readouterr().out
    with pytest.raises(SystemExit, match="over budget: worker"):
        check(file, {"worker": 60_000}, {"python": "3.15.0"})


def test_recorded_budget_is_of_the_compiled_core_and_has_every_load():
    recorded = tomllib.loads(BUDGET.read_text())
    assert recorded["instructions"].keys() == LOADS.keys()
    assert recorded["toolchain"]["core"].startswith("compiled")
    assert RULE in BUDGET.read_text()
