"""What a starting worker says of a cron without a zone, and of included tasks without an app."""

import sys
import time
from datetime import timedelta

import pytest

from timeball import App, Cron, Every
from timeball.client import Client, Worker
from timeball.client.tasks import time_zones
from timeball.client.worker.hosting.discovery import discover, periodic_tasks

NINE = "0 9 * * *"
LIBRARY = """
from timeball import App, task

@task
def thumbnail() -> None: ...

@App("library").task
def of_another_app() -> None: ...
"""


def report() -> None: ...


@pytest.fixture
def machine_in(monkeypatch):
    monkeypatch.setattr(time_zones, "_reported_zones", set())
    monkeypatch.delitem(sys.modules, "django.conf", raising=False)  # another test's project
    with monkeypatch.context() as patch:

        def move(zone):
            patch.setenv("TZ", zone)
            time.tzset()

        yield move
    time.tzset()


@pytest.mark.parametrize(
    ("of_machine", "of_app", "schedule", "count"),
    [
        ("America/New_York", None, Cron(NINE), 1),
        ("Europe/London", None, Cron("@daily"), 1),
        ("America/New_York", "UTC", Cron(NINE), 0),
        ("America/New_York", None, Cron(NINE, "UTC"), 0),
        ("America/New_York", None, Cron("*/5 * * * *"), 0),
        ("America/New_York", None, Every(timedelta(days=1)), 0),
        ("Etc/UTC", None, Cron(NINE), 0),
    ],
)
@pytest.mark.parametrize("is_named", [False, True])
def test_cron_without_a_zone_is_warned_of_once_if_the_machine_has_another(
    of_machine, of_app, schedule, count, is_named, machine_in, caplog
):
    machine_in(of_machine)
    app = App("shop", time_zone=of_app)
    for name in ("daily", "other"):
        if is_named:
            app.task(name=name)(report).declare_schedule(name, schedule)
        else:
            app.task(name=name, schedule=schedule)(report)
    assert caplog.messages == []  # a program that only enqueues hears nothing
    periodic_tasks(list(app.tasks.values()), [])
    assert [f"time_zone={of_machine!r}" in line for line in caplog.messages] == [True] * count


@pytest.fixture
def shop(tmp_path, monkeypatch):
    (tmp_path / "thumbnails.py").write_text(LIBRARY)
    (tmp_path / "thumbnail_caller.py").write_text("from thumbnails import thumbnail")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "django.conf", raising=False)

    def including(module):
        app = App("shop", include=[module])
        app.task(name="report")(report)
        return app

    yield including
    for name in ("thumbnails", "thumbnail_caller"):
        sys.modules.pop(name, None)


def test_included_task_without_an_app_is_left_out_with_the_remedy(shop, caplog):
    assert [each.name for each in discover([shop("thumbnails")]).tasks] == ["report"]
    Worker(Client("http://127.0.0.1:1"), tasks=shop("thumbnails"))
    of_command, of_class = caplog.messages
    assert of_command == of_class
    assert "its tasks thumbnail, because" in of_command
    assert "run_worker([app, 'thumbnails'])" in of_command


def test_included_task_that_is_served_or_only_imported_is_quiet(shop, caplog):
    served = discover([shop("thumbnails"), "thumbnails"]).tasks
    assert "thumbnail" in [each.name for each in served]
    discover([shop("thumbnail_caller")])
    assert caplog.messages == []
