"""The web examples, each with its real server and worker, as `examples/README.md` starts them."""

import json
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

from support.building import ROOT
from timeball.cluster.dev.local_cluster import free_ports

BIN = Path(sys.executable).parent
EXAMPLES = ROOT / "examples"


def fetch(port, path, body=None, content_type="application/json"):
    request = Request(f"http://127.0.0.1:{port}{path}", body, {"Content-Type": content_type})
    try:
        with build_opener(ProxyHandler({})).open(request, timeout=60) as response:
            return response.status, json.load(response)
    except HTTPError as error:
        with error:
            return error.code, error.read().decode()


def outcome(port, path):
    by = time.monotonic() + 60
    while (response := fetch(port, path))[0] == 202:
        assert time.monotonic() < by
        time.sleep(0.05)
    return response


def wait_for_port(port, server):
    while True:
        assert server.poll() is None, server.log.read_text()
        try:
            return socket.create_connection(("127.0.0.1", port)).close()
        except ConnectionRefusedError:
            time.sleep(0.05)


def test_fastapi_example_returns_task_results_and_errors(start):
    [port], directory = free_ports(1), EXAMPLES / "fastapi"
    start(BIN / "timeball", "worker", "tasks", cwd=directory)
    wait_for_port(port, start(BIN / "uvicorn", "app:app", f"--port={port}", cwd=directory))
    tea, cake = ({"item": item, "quantity": 2} for item in ("tea", "cake"))
    ids = [fetch(port, "/orders", json.dumps(order).encode())[1]["id"] for order in (tea, cake)]
    assert outcome(port, f"/orders/{ids[0]}") == (200, {"order": tea, "total_cents": 700})
    assert outcome(port, f"/orders/{ids[1]}") == (409, '{"detail":"we do not sell cake"}')
    assert fetch(port, "/orders/nonsense")[0] == 404


def test_flask_example_works_under_gunicorn_with_preload(start, tmp_path):
    [port], directory = free_ports(1), EXAMPLES / "flask"
    start(BIN / "timeball", "worker", "tasks", cwd=directory)
    options = ("--preload", "--workers=4", "--threads=2", f"--bind=127.0.0.1:{port}")
    server = start(BIN / "gunicorn", *options, "app:app", cwd=directory, HOME=str(tmp_path))
    wait_for_port(port, server)

    def count(number):
        _, job = fetch(port, "/counts", f"a A {number}".encode(), "text/plain")
        return outcome(port, f"/counts/{job['id']}")

    with ThreadPoolExecutor(8) as threads:
        counts = list(threads.map(count, range(100)))
    assert counts == [(200, {"a": 2, str(number): 1}) for number in range(100)]
