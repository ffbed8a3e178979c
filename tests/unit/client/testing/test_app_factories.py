"""Apps of one name that serve different queues do not replace each other's workers."""

from contextlib import ExitStack

import pytest

from timeball import App

FACTORY = """
def make(tenant):
    app = App("shop", queue=tenant)
    app.task(name="mail", queue="mail")(lambda: None)
    app.task(name="who")(lambda: tenant)
    return app
"""


def factory_in(module):
    variables = {"__name__": module, "App": App}
    exec(FACTORY, variables)
    return variables["make"]


@pytest.mark.parametrize(
    ("second", "served"),
    [
        ("same factory", {"mail", "ann", "bob"}),
        ("other module", {"mail", "ann", "bob"}),
        ("module that is run again", {"mail", "bob"}),
    ],
)
def test_start_takes_a_queues_worker_away_only_for_newer_code(
    timeball_sync_cluster, second, served
):
    make = factory_in("shop")
    other = {
        "same factory": make,
        "other module": factory_in("outlet"),
        "module that is run again": factory_in("shop"),
    }[second]
    with ExitStack() as stack:
        for app in (make("ann"), other("bob")):
            stack.callback(app.running().start().stop)
        timeball_sync_cluster.advance(seconds=1)
        workers = list(timeball_sync_cluster.client().workers())
    assert {queue for worker in workers for queue in worker.queues} == served
