"""A task that has caught a library's error resumes, and reads the same from it or fails."""

import enum
import http.server
import json
import subprocess
import sys
import threading
import types
import urllib.error
import urllib.request
from dataclasses import dataclass

import httpx2
import pydantic
import pytest
import requests

from support.tasks.replays import HOUR, started
from timeball.client import InvalidRequest, Retry, TaskFailed, Worker, current_execution, task
from timeball.client.testing import VirtualCluster

TOKEN = "token-that-must-not-be-stored"


class Refusing(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = b"x" * 300_000 if self.path == "/large" else b'{"code": "slow_down"}'
        self.send_response(429)
        self.send_header("Retry-After", "7")
        self.send_header("Set-Cookie", f"session={TOKEN}")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def url():
    with http.server.HTTPServer(("127.0.0.1", 0), Refusing) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


def raised(function, *args):
    try:
        function(*args)
    except Exception as error:  # noqa: BLE001
        return error
    raise AssertionError("it did not raise")


def from_requests(url):
    with requests.Session() as session:
        session.trust_env = False
        return raised(session.get(url, headers={"Authorization": TOKEN}).raise_for_status)


def from_httpx(url):
    response = httpx2.get(url, headers={"Authorization": TOKEN}, trust_env=False)
    return raised(response.raise_for_status)


def from_urllib(url):
    error = raised(urllib.request.build_opener(urllib.request.ProxyHandler({})).open, url)
    error.close()
    return error


class Reason(enum.Enum):
    EXPIRED = 1


@dataclass
class Card:
    holder: str


class Declined(Exception):
    def __init__(self, **attributes):
        super().__init__("declined")
        vars(self).update(attributes)


def of_response(error):
    response = error.response
    return (
        (response.status_code, response.headers["retry-after"], response.json(), response.text),
        (bool(response), str(response.url), error.request.method, response is not None),
        isinstance(response, requests.Response),
    )


ERRORS = {
    "requests": (from_requests, of_response),
    "a large body": (lambda url: from_requests(url + "large"), lambda e: e.response.status_code),
    "httpx": (from_httpx, of_response),
    "urllib": (from_urllib, lambda e: (e.code, e.reason, e.headers["Retry-After"])),
    "pydantic": (
        lambda _: raised(pydantic.TypeAdapter(list[int]).validate_python, ["a"]),
        lambda e: [(each["type"], each["loc"], each["msg"], each["input"]) for each in e.errors()],
    ),
    "subprocess": (
        lambda _: subprocess.CalledProcessError(3, ["make"], b"x" * 100_000, b"no rule"),
        lambda e: (e.returncode, e.cmd, e.stderr),
    ),
    "json": (lambda _: raised(json.loads, "[" + " " * 100_000), lambda e: (e.pos, e.msg)),
    "attribute": (lambda _: raised(getattr, Card("ann"), "pin"), lambda e: e.name),
    "timeball": (lambda _: InvalidRequest.at("a", "b"), lambda e: (e.detail, e.errors[0].field)),
    "group": (
        lambda url: ExceptionGroup("both", [from_requests(url), KeyError("k")]),
        lambda e: [type(each) for each in e.exceptions],
    ),
    "own": (
        lambda _: Declined(reason=Reason.EXPIRED, card=Card("ann"), lock=threading.Lock()),
        lambda e: (e.reason is Reason.EXPIRED, e.card.holder, hasattr(e.card, "pin")),
    ),
}


def falling_back(error, read, seen):
    async def fail() -> None:
        raise error

    async def body(run):
        try:
            await run.checkpoint("fetch", fail)
        except type(error) as caught:
            seen.append((type(caught), str(caught).partition("\n    For further")[0], read(caught)))
            await run.checkpoint("fallback", int)
        await run.sleep("pause", HOUR)

    return body


@pytest.mark.parametrize("name", ERRORS)
async def test_a_task_that_has_caught_an_error_with_objects_resumes(name, url):
    make, read = ERRORS[name]
    async with started(falling_back(make(url), read, seen := [])) as execution:
        await execution.result()
        assert not (await execution.view()).warnings
        stored = [each async for each in execution.client.checkpoints(execution.job.id)]
    assert seen == [seen[0]] * 2
    assert TOKEN not in repr(stored)


@pytest.mark.parametrize(
    ("read", "place"),
    [
        (lambda error: error.request.headers, r"error\.request\.headers"),
        (lambda error: getattr(error.response, "cookies", None), r"error\.response\.cookies"),
        (lambda error: error.response == "a", r"error\.response"),
    ],
)
async def test_a_replay_that_reads_what_was_not_stored_fails_even_if_it_catches_that(
    read, place, url
):
    def carelessly(error):
        return raised(lambda: (read(error), 1 / 0))

    async with started(falling_back(from_requests(url), carelessly, [])) as execution:
        with pytest.raises(TaskFailed, match=f"reads {place} in a replay, which was not stored"):
            await execution.result()


async def test_an_error_from_a_module_that_the_next_worker_has_not_imported_is_its_base(
    monkeypatch,
):
    module, caught = types.ModuleType("imported_late"), []
    module.Busy = type("Busy", (ConnectionError,), {"__module__": module.__name__})

    async def fail() -> None:
        monkeypatch.setitem(sys.modules, module.__name__, module)
        raise module.Busy("later")

    async def body(run):
        try:
            await run.checkpoint("fetch", fail)
        except ConnectionError as error:
            caught.append(type(error))
            await run.checkpoint("forget", lambda: sys.modules.pop(module.__name__) and None)
        await run.sleep("pause", HOUR)

    async with started(body) as execution:
        await execution.result()
    assert caught == [module.Busy, ConnectionError]


async def test_an_error_with_a_sensitive_argument_resumes_masked_and_with_a_warning():
    @task(sensitive=["token"])
    async def fetch(token: str) -> str:
        run = current_execution()
        try:
            await run.checkpoint("fetch", int, token)
        except ValueError as error:
            await run.sleep("pause", HOUR)
            return str(error)
        return "fetched"

    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=[fetch]):
        job = await fetch.submit(client, TOKEN)
        assert (await job.result()).startswith("invalid literal")
        assert TOKEN not in repr([each async for each in client.checkpoints(job.id)])
        assert "shortened or masked text" in (await client.execution(job.id)).warnings[0]


@pytest.mark.parametrize("call", ["checkpoint", "unresolved", "receive", "child"])
async def test_a_type_that_cannot_be_stored_fails_once_before_any_work(call):
    calls = []

    async def connect() -> threading.Thread:
        calls.append("connect")

    async def unresolved() -> "Undefined":  # noqa: F821
        calls.append("unresolved")

    child = task(connect)

    async def body(run):
        await {
            "checkpoint": lambda: run.checkpoint("connect", connect),
            "unresolved": lambda: run.checkpoint("connect", unresolved),
            "receive": lambda: run.receive("connect", threading.Thread),
            "child": lambda: run.call("connect", child.step()),
        }[call]()

    async with started(body, child, retry=Retry(max_attempts=5)) as execution:
        with pytest.raises(TaskFailed) as failure:
            await execution.result()
    assert (failure.value.execution.attempts_used, calls) == (1, [])
    assert failure.match(r"'connect'.*(app\.codec|module level)")
