"""Each example works by the commands of its README, with the defaults."""

import json
import re
from contextlib import closing

import pytest

from support.building import ROOT
from support.directories import until
from support.readme_commands import Reader
from timeball.bench.ui.browser import chromium
from timeball.client import SyncClient

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def reader(tmp_path):
    with closing(Reader(tmp_path)) as reader:
        yield reader
    assert reader.commands == [], "the test has not run these commands of the page"


def test_every_example_has_a_test_here():
    examples = [path.name for path in (ROOT / "examples").glob("[a-z]*") if path.is_dir()]
    tested = " ".join(globals())
    assert [name for name in examples if f"test_{name}_" not in tested] == []


def test_fastapi_order_shows_progress_and_is_cancelled(reader):
    reader.open("fastapi", "FastAPI")
    # The example does not use this plugin, whose own warning would be an error here.
    assert "5 passed" in reader.run("pytest -p no:asyncio")
    reader.start(reader.next("timeball worker"))
    reader.start(reader.next("uvicorn"), port=8000)
    order = json.loads(reader.run(reader.next("/orders")))["id"]
    look_up = reader.next("/orders/ID").replace("ID", order)
    until(lambda: json.loads(reader.run(look_up))["progress"])
    reader.run(reader.next("DELETE").replace("ID", order))
    until(lambda: json.loads(reader.run(look_up))["state"] == "cancelled")


def test_flask_counts_words(reader):
    reader.open("flask", "Flask")
    reader.start(reader.next("timeball worker"))
    reader.start(reader.next("gunicorn"), port=8000)
    submit = reader.next("/counts")
    count = until(lambda: json.loads(reader.run(submit)).get("id"))  # 503 if the host stalls
    look_up = reader.next("/counts/ID").replace("ID", count)
    assert until(lambda: json.loads(reader.run(look_up))) == {"to": 2, "be": 2, "or": 1, "not": 1}


def test_django_shop_takes_orders_and_subscriptions(reader):
    reader.open("django")
    reader.run(reader.next("manage.py test"))
    reader.run(reader.next("migrate"))
    reader.start(reader.next("timeball_worker"), port=9400)
    reader.start(reader.next("runserver"), port=8000)
    assert "job" in json.loads(reader.run(reader.next("/products")))
    assert json.loads(reader.run(reader.next("/orders"))) == {"id": 1}
    assert json.loads(reader.run(reader.next("/orders"))) == {"id": 2}
    paid = reader.next("/orders/1")
    until(lambda: len(json.loads(reader.run(paid))["events"]) >= 4)
    assert json.loads(reader.run(paid))["status"] == "paid"
    declined = paid.replace("/orders/1", "/orders/2")
    until(lambda: json.loads(reader.run(declined))["status"] == "failed")
    assert json.loads(reader.run(reader.next("/subscriptions"))) == {}
    schedules = reader.next("schedule list")
    until(lambda: "catalogue" in reader.run(schedules))
    reader.run(reader.next("/readyz") + " --fail")


async def test_agent_publishes_after_an_approval(reader):
    reader.open("agent", "An AI agent")
    reader.start(reader.next("timeball worker"))
    reader.start(reader.next("uvicorn"), port=8000)
    async with chromium() as browser:
        page = await browser.new_page()
        page.set_default_timeout(90_000)
        await page.goto(f"http://127.0.0.1:{reader.ports[8000]}/")
        await page.get_by_label("Topic").fill("tides")
        await page.get_by_role("button", name="Research").click()
        await page.get_by_role("button", name="Yes").click()
        await page.get_by_text("succeeded").wait_for()
        assert (await page.locator("#text").text_content()).endswith("Published. ")


def open_crontab(reader, section=None):
    """Add the README's line for `HOME`. Without it, the commands run in the account's real home."""
    reader.open("crontab", section)
    crontab = reader.directory / "crontab"
    crontab.write_text(f"HOME={reader.home}\n{crontab.read_text()}")


def assert_reminder_is_written(reader):
    with SyncClient(f"dir:{reader.directory}/data/jobs") as client:
        [reminder] = [view for view in client.schedules() if view.name.startswith("cron.cat")]
    reader.run(f"timeball job trigger {reminder.job_id}")
    written = reader.home / "reminders.txt"
    until(lambda: written.exists() and "100% restorable" in written.read_text())


def test_crontab_is_imported_beside_a_worker(reader):
    open_crontab(reader)
    reader.start(reader.next("timeball worker"))
    until((reader.directory / "data/jobs/node.sock").exists)
    reader.run(reader.next("export"))
    reader.run(reader.next("--dry-run"))
    reader.run(reader.next("schedule import"))
    assert "At 02:30 every day" in reader.run(reader.next("schedule list"))
    assert_reminder_is_written(reader)


def test_crontab_is_imported_before_a_worker(reader):
    open_crontab(reader, "A crontab")
    reader.run(reader.next("export"))
    reader.run(reader.next("schedule import"))
    reader.start(reader.next("timeball worker"))
    assert_reminder_is_written(reader)


def assert_client_gets_its_results(reader):
    until(lambda: "report" in reader.run("timeball task list"))
    assert "result: 70000 characters" in reader.run(reader.next("node client.mjs"))


def test_node_client_calls_the_worker_of_the_development_cluster(reader):
    reader.open("node_client", "Node.js")
    reader.start_dev(reader.next("timeball dev"))
    assert_client_gets_its_results(reader)


def test_node_client_calls_a_worker_and_fits_the_generated_types(reader):
    reader.open("node_client")
    reader.start_dev()
    reader.start(reader.next("timeball worker"))
    assert_client_gets_its_results(reader)

    # In place of `npm install`: the pinned tools, and all that the client uses of `@types/node`.
    types = reader.directory / "node_modules/@types/node"
    types.mkdir(parents=True)
    (types / "index.d.ts").write_text("declare const process: {env: Record<string, string>};")
    (reader.directory / "node_modules/.bin").symlink_to(ROOT / "node_modules/.bin")
    reader.variables |= {"npm_config_offline": "true", "npm_config_update_notifier": "false"}
    reader.run(reader.next("npx swagger-typescript-api"))
    reader.run(reader.next("npx tsc"))


def test_node_worker_runs_a_job_and_stops(reader):
    reader.open("node_worker")
    reader.start_dev()
    worker = reader.start(reader.next("node worker.mjs"))
    reader.run(reader.next("timeball job create"))
    execution_id = until(lambda: re.match(r"(\S+) succeeded", worker.output()))[1]
    with SyncClient(reader.variables["TIMEBALL_URLS"].split(",")) as client:
        assert client.wait(execution_id).result == {"greeting": "Hello, Ada"}
    worker.terminate()
    assert worker.wait(60) == 0
