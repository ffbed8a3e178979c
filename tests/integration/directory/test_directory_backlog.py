"""A directory takes a large backlog if its machine has room, and imports can be repeated."""

import re

import pytest

from support.directories import until
from timeball.client import NewJob, SyncClient
from timeball.cluster.runtime.resources import MIB, plan_memory

FILL = """
    from timeball import App
    from timeball.client import Overloaded

    @App("shop").task(name="store")
    def store(text: str) -> None: ...

    try:
        jobs = store.enqueue_many([("x" * 500_000,)] * 240)
    except Overloaded as error:
        jobs = error.jobs
    print("created", sum(job.status == "created" for job in jobs))
"""
SMALL_MACHINE = """
    import resource

    resource.setrlimit(resource.RLIMIT_DATA, (800 * 2**20, 800 * 2**20))
"""
ROOM = """
    import time
    from timeball import App
    from timeball.client import current_sync_client

    @App("shop").task(name="remind")
    def remind(user: int, kind: str) -> None: ...

    client = current_sync_client()
    remind.enqueue_many((user, "trial") for user in range(1_000))
    while not (node := client.cluster()).state_budget_bytes:
        time.sleep(0.05)
    # New work stops at 80 % of the budget, and one queue may take nine tenths of that.
    print("room for", int(0.72 * node.state_budget_bytes / (node.state_bytes / 1_000)))
"""
TASKS = """
    from timeball import App

    app = App("shop", queue="rows")

    @app.task(name="load")
    def load(row: int) -> None:
        with open("rows", "a") as file:
            print(row, file=file)

    @app.task(name="load_all", queue="files", run_in="process")
    def load_all() -> None:
        calls = (load.with_options(idempotency_key=f"row-{x}").prepare(x) for x in range(500))
        load.enqueue_many(calls, when_full="wait")
"""


def created_by(product, source):
    product.write("fill.py", source)
    return int(product.finish(product.start("fill.py")).rpartition("created ")[2].split()[0])


def test_default_directory_takes_a_backlog_of_120_mb(product):
    if plan_memory(0, nodes_on_host=1).total < 2_048 * MIB:
        pytest.skip("this machine is too small")
    assert created_by(product, FILL) == 240


def test_small_machine_refuses_before_it_runs_out(product):
    assert 20 < created_by(product, SMALL_MACHINE + FILL) < 120
    assert "MemoryError" not in product.log


@pytest.mark.parametrize(("container_mib", "fit"), [(8_192, True), (1_024, False)])
def test_budget_holds_a_million_small_jobs_only_in_a_large_container(product, container_mib, fit):
    limits = (
        "from timeball.cluster.runtime import resources\n"
        "resources.limits.physical_memory = lambda: 2**40\n"
        f"resources._cgroup_limits = lambda _: [{container_mib * MIB}]"
    )
    product.write("measure.py", ROOM)
    output = product.python("measure.py", **product.in_node(limits))
    jobs = int(re.search(r"room for (\d+)", output)[1])
    assert jobs > 1_000_000 if fit else jobs < 100_000


def test_next_node_knows_every_key_of_an_import_whatever_idempotency_keys_says(product):
    product.write("data/jobs/settings.toml", "[limits]\nidempotency_keys = 10")
    jobs = [NewJob(idempotency_key=f"user-{number}") for number in range(50)]
    with SyncClient(product.url) as client:
        client.create_many(jobs)
        client.take_snapshot()
    product.wait_until_no_process_is_left()
    with SyncClient(product.url) as client:
        assert {job.status for job in client.create_many(jobs)} == {"duplicate"}


def test_killed_import_that_a_task_repeats_creates_each_job_once(product):
    product.write("tasks.py", TASKS)
    with SyncClient(product.url) as client:
        client.update_queue("rows", max_pending=50)
        first = product.start("-c", "import tasks; tasks.load_all()")
        until(lambda: "submitted 50 of 500 jobs" in first.output())
        first.kill()
        product.start("-c", "import tasks; tasks.app.run()")
        product.python("-c", "import tasks; tasks.load_all.enqueue().result()")
        until(lambda: len(set(product.lines("rows"))) == 500)
    assert sorted(map(int, product.lines("rows"))) == list(range(500))
