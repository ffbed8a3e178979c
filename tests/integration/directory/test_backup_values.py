"""A backup restores whole, although the store has lost its large values since."""

import shutil

import pytest

from support.object_stores import objects_in

TASKS = """
from timeball import App

app = App("shop", store="values")

@app.task
def measure(text: str) -> int:
    return len(text)
"""
ENQUEUE = "from tasks import measure; print(measure.enqueue('x' * 2_000_000).id)"
RESULT = "import sys, tasks; print(tasks.measure.job(sys.argv[1]).result())"
WORK = ("worker", "tasks", "--until-empty")


@pytest.fixture
def job(product):
    """A waiting job whose argument is in a store that a worker has recorded."""
    product.write("tasks.py", TASKS)
    product.timeball(*WORK)
    return product.python("-c", ENQUEUE).strip()


def test_a_restore_puts_deleted_values_back_into_their_directory(product, job):
    assert "with 1 large values" in product.timeball("cluster", "backup", "FILE")
    product.wait_until_no_process_is_left()
    [key] = objects_in(str(product.root / "values"))
    shutil.rmtree((product.root / "values" / key).parent)

    assert "large values: 1" in product.timeball("restore", "FILE", "--replace")
    product.timeball(*WORK)
    assert product.python("-c", RESULT, job).strip() == "2000000"


def test_a_store_that_is_elsewhere_must_be_named(product, job):
    (product.root / "values").rename(product.root / "away")
    assert "(values). Set TIMEBALL_STORE" in product.timeball("cluster", "backup", "FILE", code=1)
    assert not (product.root / "FILE").exists()
    product.timeball("cluster", "backup", "SMALL", "--no-values")
    assert "refers to 1 large values" in product.timeball("restore", "SMALL", "--check")
    product.timeball("cluster", "backup", "FILE", "--store", "away")
    product.wait_until_no_process_is_left()
    for lost in (product.root / "away", product.jobs):
        shutil.rmtree(lost)

    assert "Name the new cluster's store" in product.timeball("restore", "FILE", code=2)
    product.timeball("restore", "FILE", "--store", "values")
    product.timeball(*WORK)
    assert product.python("-c", RESULT, job).strip() == "2000000"


def test_the_store_keeps_the_values_that_the_backup_of_an_upgrade_needs(product, job):
    backup = product.jobs / "backups/before-upgrade.backup"
    backup.parent.mkdir()
    product.timeball("cluster", "backup", backup, "--no-values")
    product.timeball(*WORK)
    assert str(backup) in product.timeball(
        "job", "erase", job, "--yes", "--store", "values", code=1
    )
    assert len(objects_in(str(product.root / "values"))) == 1
