"""`examples/django`: its own tests, and the whole application as it runs in production."""

import gzip
import json
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.error import HTTPError, URLError
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from support.api_keys import DEVELOPER
from support.building import ROOT
from timeball.cluster.dev.local_cluster import free_ports

EXAMPLE = ROOT / "examples/django"
MANAGE = (sys.executable, EXAMPLE / "manage.py")
GUNICORN = Path(sys.executable).with_name("gunicorn")
SQLITE = {"PYTHONPATH": str(EXAMPLE), "PGDATABASE": "", "SENTRY_DSN": ""}
GOOD_CARD, DECLINED_CARD = "4242424242424242", "4000000000000002"

pytestmark = pytest.mark.usefixtures("_warnings_are_errors")


@pytest.fixture
def on_postgres(database):
    """The variables that make the example use an empty PostgreSQL database."""
    parts = conninfo_to_dict(database)
    return SQLITE | {
        "PGDATABASE": parts["dbname"],
        "PGHOST": parts["host"],
        "PGUSER": parts["user"],
    }


@pytest.fixture
def sentry():
    """A server that stands in for Sentry's. `dsn` is its address, and `events` what it got."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body = gzip.decompress(self.rfile.read(int(self.headers["Content-Length"])))
            server.events += [
                each for each in map(json.loads, body.splitlines()) if "level" in each
            ]
            self.send_response(200)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.dsn, server.events = f"http://key@127.0.0.1:{server.server_port}/1", []
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        yield server
        server.shutdown()


def fetch(port, path, **form):
    """Return a response's request id and body. With a form, the request is a POST."""
    body = urlencode(form).encode() if form else None
    with build_opener(ProxyHandler({})).open(
        f"http://127.0.0.1:{port}{path}", body, 60
    ) as response:
        return response.headers["X-Request-Id"], response.read().decode()


def eventually(read):
    """Return the first result that is true."""
    deadline = time.monotonic() + 60
    while True:
        try:
            if result := read():
                return result
        except HTTPError as error:  # not ready
            with error:
                result = error
        except URLError as error:  # not listening
            result = error
        assert time.monotonic() < deadline, result
        time.sleep(0.05)


def test_own_tests_pass_on_postgresql_and_sqlite(start, on_postgres):
    runs = [start(*MANAGE, "test", "shop", **each) for each in (on_postgres, SQLITE)]
    for run in runs:
        assert run.wait() == 0
        assert "Ran 11 tests" in run.log.read_text()


def test_migrations_match_the_models(start):
    assert start(*MANAGE, "makemigrations", "--check", "--dry-run", **SQLITE).wait() == 0


@pytest.mark.timeout(300)
def test_shop_works_with_real_processes(
    start, on_postgres, database, sentry, shared_cluster, tmp_path
):
    web, health = free_ports(2)
    variables = on_postgres | {"HOME": str(tmp_path)}
    options = ("--preload", "--workers=2", f"--bind=127.0.0.1:{web}")
    start(GUNICORN, *options, "mysite.wsgi", **variables)
    assert start(*MANAGE, "migrate", **variables).wait() == 0

    # No worker runs yet: the debounced job waits in the cluster, and the rest in the outbox.
    eventually(lambda: fetch(web, "/products/tea", price_cents=300))
    fetch(web, "/products/tea", price_cents=350)
    order = {"email": "ann@example.com", "product": "tea"}
    paid_request, _ = fetch(web, "/orders", **order, card=GOOD_CARD)
    failed_request, _ = fetch(web, "/orders", **order, card=DECLINED_CARD)
    fetch(web, "/subscriptions", email="ann@example.com", time_zone="Asia/Tokyo")

    options = ("--processes=2", f"--health=127.0.0.1:{health}")
    worker = start(*MANAGE, "timeball_worker", *options, **variables | {"SENTRY_DSN": sentry.dsn})
    eventually(lambda: fetch(health, "/readyz"))

    def shown(number, events):
        found = json.loads(fetch(web, f"/orders/{number}")[1])
        ran = {(each["task"], each["outcome"], each["request_id"]) for each in found["events"]}
        return len(ran) >= events and (found["status"], ran)

    steps = ("charge", "render_invoice", "send_invoice", "notify_warehouse")
    ran = {(f"shop.tasks.{step}", "ok", paid_request) for step in steps}
    assert eventually(lambda: shown(1, events=4)) == ("paid", ran)
    ran = {("shop.tasks.charge", "Declined", failed_request)}
    assert eventually(lambda: shown(2, events=1)) == ("failed", ran)

    with (
        psycopg.connect(database, autocommit=True) as sql,
        DEVELOPER.sync_client(shared_cluster.urls) as client,
    ):
        rendered = "SELECT listing FROM shop_product WHERE listing <> ''"
        assert eventually(lambda: sql.execute(rendered).fetchone()) == ("tea: 3.50 EUR",)

        def schedules():
            found = list(client.schedules(queue="shop", consistency="strong"))
            return len(found) == 3 and found

        catalogue, *declared = eventually(schedules)
        assert [each.name for each in declared] == ["shop.failed-orders", "shop.paid-orders"]
        client.wait(client.trigger_job(catalogue.job_id).execution_id, wait_ms=60_000)

        # Only the relay stays connected.
        others = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database()"
        others += " AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
        eventually(lambda: len(sql.execute(others).fetchall()) == 1)

        worker.terminate()
        assert worker.wait() == 0
        for each in (catalogue, *declared):
            client.cancel(each.job_id)

    log = worker.log.read_text()
    assert f"[{paid_request}] shop.tasks: order 1 is paid" in log
    assert "tea: 3.50 EUR, paid with payment-order-1" in log
    assert "Subject: Today's catalogue" in log
    [event] = sentry.events
    assert "declined 350 cents on card ***" in log
    assert DECLINED_CARD not in log + json.dumps(event)
    assert event["exception"]["values"][-1]["type"] == "Declined"
    assert event["tags"]["timeball.task"] == "shop.tasks.charge"
