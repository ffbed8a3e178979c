"""What a directory tells its user when it is full, or when its clock has been ahead."""

import re
import shlex

import pytest

from support.directories import until
from timeball import App
from timeball.client import Overloaded, SyncClient

TASKS = """
    from datetime import timedelta

    from timeball import App, Every

    app = App("shop")

    @app.task(schedule=Every(timedelta(seconds=1)))
    def tick() -> None:
        with open("ticks", "a") as file:
            print("tick", file=file)
"""
TWO_HOURS_AHEAD = """
    import time

    real_ns = time.time_ns
    time.time_ns = lambda: real_ns() + 2 * 3_600 * 10**9
    time.time = lambda: time.time_ns() / 10**9
"""


def test_program_and_list_name_the_repair_after_the_clock_was_ahead(product):
    product.write("tasks.py", TASKS)
    product.write("ahead/sitecustomize.py", TWO_HOURS_AHEAD)
    ahead = {"PYTHONPATH": str(product.root / "ahead")}
    assert "repair-time" not in product.timeball("deploy", "apply", "tasks", **ahead)
    product.wait_until_no_process_is_left()

    run = "import sys, tasks\nwith tasks.app.running(): sys.stdin.read()"
    program = product.start("-c", run)
    advice = until(lambda: re.search(r"ahead of the clock.*run `(.+)`", program.output()))
    assert advice[1] == f"timeball cluster repair-time --url {product.url}"
    assert advice[0] in product.log
    listed = product.timeball("schedule", "list")
    assert "blocked" in listed
    assert "repair-time" in listed

    # Nothing has repaired it so far, because the clock might be the one that is wrong.
    repaired = product.timeball(*shlex.split(advice[1])[1:], TIMEBALL_URLS="")
    assert "set back by 1:5" in repaired
    until(lambda: len(product.lines("ticks")) >= 3)
    assert "repair-time" not in product.timeball("schedule", "list")
    assert product.finish(program).count("repair-time") == 1


def test_full_directory_names_its_setting(product):
    @App("shop").task(name="store")
    def store(text: str) -> None: ...

    product.write("data/jobs/settings.toml", "[process]\nmemory_mib = 256")
    remedy = f"raise `memory_mib` under [process] in {product.jobs}/settings.toml"
    text = "x" * 100_000
    with SyncClient(product.url) as client:
        with pytest.raises(Overloaded) as raised:
            store.submit_many(client, [{"text": text}] * 600)
        assert remedy in str(raised.value)
        assert remedy in client.cluster().memory_warning
        with (
            SyncClient(product.url, timeout_ms=3_000) as hasty,
            pytest.raises(Overloaded) as raised,
        ):
            hasty.create(payload=2 * text)
    assert remedy in str(raised.value)
    assert "nodes" not in str(raised.value)
