"""One conformance suite for `Client` and `SyncClient`, through a faulty relay to a real cluster."""

import asyncio
import inspect
import socket
import subprocess
import sys
import uuid

import pytest
import uvloop

from support.api_keys import ADMIN, APP, ON_CALL, TESTER
from support.client_relay import (
    CERTIFICATE,
    Relay,
    chunks,
    closed_when_idle,
    delayed,
    dropped,
    own_response,
    rewritten,
    until_close,
    whole,
)
from timeball import task
from timeball.client import (
    After,
    Backoff,
    Client,
    Cron,
    Failure,
    InternalError,
    InvalidRequest,
    NewJob,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    PreconditionFailed,
    QueueSettings,
    Success,
    TimeballError,
    TooLarge,
    Unavailable,
    use_client,
)
from timeball.client.transport import failover

LATER = After(delay_ms=3_600_000)
NIGHTLY = Cron("0 3 1 1 *")


class Awaiting:
    """Gives a `Client` the interface of a `SyncClient`."""

    def __init__(self, client: Client, runner: asyncio.Runner) -> None:
        self._client = client
        self._runner = runner

    def __getattr__(self, name: str):
        member = getattr(self._client, name)
        if not callable(member):
            return member

        async def call(*args, **kwargs):
            result = member(*args, **kwargs)
            return [item async for item in result] if inspect.isasyncgen(result) else await result

        return lambda *args, **kwargs: self._runner.run(call(*args, **kwargs))


@pytest.fixture(params=["SyncClient", "Client", "Client on uvloop"])
def connect(request):
    factory = uvloop.new_event_loop if "uvloop" in request.param else asyncio.SelectorEventLoop
    clients = []

    def make(urls, key=TESTER, **options):
        options.setdefault("backoff", Backoff(base_ms=2, cap_ms=20))
        if request.param == "SyncClient":
            clients.append(key.sync_client(urls, **options))
        else:
            clients.append(Awaiting(key.client(urls, **options), runner))
        return clients[-1]

    with asyncio.Runner(loop_factory=factory) as runner:
        yield make
        for client in clients:
            client.close()


@pytest.fixture
def follower(shared_cluster) -> str:
    with TESTER.sync_client(shared_cluster.urls) as client:
        leader = client.cluster(consistency="strong").leader
    return next(shared_cluster.url(name) for name in shared_cluster.names if name != leader)


@pytest.fixture
def relay(follower):
    with Relay(follower) as relay:
        yield relay


@pytest.fixture
def queue() -> str:
    return f"q{uuid.uuid4().hex}"


def job_ids(client, queue: str) -> list[str]:
    return [job.job_id for job in client.jobs(queue=queue, consistency="strong")]


def dead_letters(client, queue: str, count: int) -> list[str]:
    client.create_many([NewJob(queue=queue)] * count)
    held = []
    while len(held) < count:
        held += client.claim(worker="w", queue=queue, max_executions=count, wait_ms=5000).executions
    client.fail([Failure(each.execution_id, each.token, non_retryable=True) for each in held])
    return [each.execution_id for each in held]


# --- URLs and framing ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("written", "sent"), [("/a/timeball/", "/a/timeball"), ("/é x", "/%C3%A9%20x")]
)
def test_client_keeps_the_path_prefix_of_its_url(connect, follower, queue, written, sent) -> None:
    with Relay(follower, prefix=sent) as relay:
        client = connect(f"HTTP://localhost:{relay.server_port}{written}")
        job = client.create(queue=queue, schedule=LATER)
        assert client.job(job.job_id).queue == queue
        assert list(client.events(after="oldest", job=job.job_id, follow=False))
    assert {headers["Host"] for _, _, headers, _ in relay.requests} == {
        f"localhost:{relay.server_port}"
    }


def test_tls_works_and_verifies_the_server(connect, follower, queue, monkeypatch) -> None:
    with Relay(follower, tls=True) as relay:
        with monkeypatch.context() as patch:
            patch.setattr(failover, "MAX_ATTEMPTS", 1)
            with pytest.raises(Unavailable, match=r"not trusted .* SSL_CERT_FILE"):
                connect(relay.url, ca_file="").create(queue=queue)
        monkeypatch.setenv("SSL_CERT_FILE", str(CERTIFICATE))
        client = connect(relay.url, ca_file="")
        job = client.create(queue=queue, payload="x" * 60_000, schedule=LATER)
        assert client.job(job.job_id).payload == "x" * 60_000
        assert len({address for *_, address in relay.requests}) == 1, "the connection is reused"
        relay.faults.append(dropped)
        client.create(queue=queue, schedule=LATER)
        assert len(job_ids(client, queue)) == 2
        assert list(client.events(after="oldest", job=job.job_id, follow=False))


FRAMINGS = {
    "chunked": rewritten(chunks),
    "until close": rewritten(until_close, close=True),
    "HTTP/1.0": rewritten(lambda h, b: whole(h.replace(b"1.1", b"1.0", 1), b), close=True),
    "early hints": rewritten(lambda h, b: b"HTTP/1.1 103 Hints\r\nLink: <a>\r\n\r\n" + whole(h, b)),
    "header case": rewritten(lambda h, b: whole(h.upper(), b)),
    "sent twice": rewritten(lambda h, b: whole(h, b) * 2),
}


def test_client_parses_every_valid_response_framing_without_a_retry(connect, relay, queue) -> None:
    client = connect(relay.url)
    for name, fault in FRAMINGS.items():
        relay.faults.append(fault)
        seen_before = client.seen_index
        job = client.create(queue=queue, payload=name, schedule=LATER)
        assert client.seen_index > seen_before, name
        assert client.job(job.job_id).payload == name
    assert len(relay.request_ids()) == len(FRAMINGS)


def test_client_handles_large_requests_and_responses(connect, relay, queue) -> None:
    client = connect(relay.url)
    client.create_many([NewJob(queue=queue, payload=b"x" * 60_000, schedule=LATER)] * 30)
    assert [len(job.payload) for job in client.jobs(queue=queue)] == [60_000] * 30


def test_a_connection_closed_while_idle_does_not_fail_the_next_call(connect, relay, queue) -> None:
    client = connect(relay.url)
    relay.faults.append(closed_when_idle)
    client.create(queue=queue, schedule=LATER)
    assert relay.idle_closed.wait(30)
    client.create(queue=queue, schedule=LATER)
    assert len(job_ids(client, queue)) == 2


def test_unserializable_input_raises_invalid_request(connect, relay) -> None:
    client = connect(relay.url)
    for call in (
        lambda: client.create(request_id="a\r\nX-Other: b"),
        lambda: client.create(request_id="\ud800"),
        lambda: client.job("\ud800"),
        lambda: client.job(7),
        lambda: list(client.jobs(tag="\ud800")),
        lambda: list(client.events(queue="\ud800")),
        lambda: client.pause_queue("q", if_version="1\n"),
    ):
        with pytest.raises(InvalidRequest):
            call()
    assert not relay.requests


def test_a_request_id_may_be_any_printable_text(connect, relay, queue) -> None:
    client = connect(relay.url)
    first, second = (client.create(queue=queue, request_id=f"订单 {queue}") for _ in range(2))
    assert first.job_id == second.job_id


# --- lost responses --------------------------------------------------------------------------

LOSSES = {
    "dropped": dropped,
    "cut in the head": rewritten(lambda h, b: h[:30], close=True),
    "cut in the body": rewritten(lambda h, b: whole(h, b)[:-9], close=True),
    "cut in a chunk": rewritten(lambda h, b: chunks(h, b)[:-20], close=True),
    "cut without a length": rewritten(lambda h, b: until_close(h, b)[:-9], close=True),
    "not HTTP": rewritten(lambda *_: b"\x15\x03\x01 nonsense\r\n\r\n", close=True),
    "502": rewritten(lambda *_: whole(b"HTTP/1.1 502 Bad Gateway\r\n", b"<html>")),
    "504": rewritten(lambda *_: whole(b"HTTP/1.1 504 Timeout\r\n", b"<html>")),
    "delayed": delayed,
}


@pytest.mark.parametrize("loss", LOSSES)
def test_a_create_whose_response_is_lost_makes_one_job(connect, relay, queue, loss) -> None:
    client = connect(relay.url, attempt_timeout_ms=300 if loss == "delayed" else 5_000)
    relay.faults.append(LOSSES[loss])
    job = client.create(queue=queue, schedule=LATER)
    assert job_ids(client, queue) == [job.job_id]
    assert len(relay.request_ids()) >= 2
    assert len(set(relay.request_ids())) == 1


def test_a_write_that_never_gets_its_response_has_an_unknown_outcome(connect, relay, queue):
    client = connect(relay.url, backoff=Backoff(0, 0))
    relay.faults.extend([dropped, *[own_response(429)] * 100])
    with pytest.raises(OutcomeUnknown):
        client.create(queue=queue, schedule=LATER)
    relay.faults.clear()
    relay.faults.extend([dropped, own_response(403)])
    with pytest.raises(OutcomeUnknown, match="403"):
        client.create(queue=queue, schedule=LATER)


def test_an_enqueue_reports_an_unknown_outcome_and_its_repeat_makes_one_job(relay, queue):
    @task(queue=queue, schedule=LATER)
    def note(text: str) -> None: ...

    with TESTER.sync_client(relay.url, backoff=Backoff(0, 0)) as client, use_client(client):
        made = [note.enqueue("opens the connection").job_id]
        relay.faults.append(dropped)
        made.append(note.enqueue("is repeated by the client").job_id)

        once = note.with_options(idempotency_key=queue)
        relay.faults.extend([dropped, *[own_response(429)] * 100])
        with pytest.raises(OutcomeUnknown):
            once.enqueue("is repeated by the caller")
        relay.faults.clear()
        repeated = once.enqueue("is repeated by the caller")
        assert repeated.status == "duplicate"
        assert sorted(job_ids(client, queue)) == sorted([*made, repeated.job_id])


def test_retry_of_an_applied_create_succeeds_after_the_queue_starts_draining(
    connect, relay, queue
) -> None:
    def drain_and_drop(exchange) -> None:
        dropped(exchange)
        with ON_CALL.sync_client(relay.upstream) as other:
            other.drain_queue(queue)

    client = connect(relay.url)
    relay.faults.append(drain_and_drop)
    assert [client.create(queue=queue, schedule=LATER).job_id] == job_ids(client, queue)


def test_every_write_is_retried_with_the_same_request_id(connect, relay, queue) -> None:
    client = connect(relay.url, ADMIN)
    job = client.put_job(queue, queue=queue, schedule=NIGHTLY).job_id
    used = set()
    for write in (
        lambda: client.put_job(queue, queue=queue, schedule=NIGHTLY, priority=1),
        lambda: client.update_job(job, priority=2),
        lambda: client.pause_job(job),
        lambda: client.resume_job(job),
        lambda: client.skip_next(job),
        lambda: client.trigger_job(job),
        lambda: client.backfill_job(job, start="2021-01-01T00:00Z", until="2021-01-02T00:00Z"),
        lambda: client.put_queue(queue, QueueSettings()),
        lambda: client.pause_queue(queue),
        lambda: client.quiet_worker(queue),
        lambda: client.replay(["1-1"]),
        lambda: client.purge(["1-1"]),
        lambda: client.cancel(job),
    ):
        relay.requests.clear()
        relay.faults.append(dropped)
        write()
        [request_id] = set(relay.request_ids())
        assert request_id is not None
        assert request_id not in used
        used.add(request_id)


def test_retried_write_returns_the_outcome_of_its_first_attempt(connect, relay, queue) -> None:
    client = connect(relay.url)
    client.put_job(queue, queue=queue, schedule=NIGHTLY)
    relay.faults.append(dropped)
    changed = client.put_job(queue, queue=queue, schedule=NIGHTLY, priority=1, if_version=1)
    assert (changed.status, changed.version) == ("changed", 2)
    relay.faults.append(dropped)
    with pytest.raises(PreconditionFailed):
        client.put_job(queue, queue=queue, schedule=NIGHTLY, priority=2, if_version=1)
    dead_letters(client, queue, 30)
    relay.only = "POST"
    relay.faults.append(dropped)
    on_call = connect(relay.url, ON_CALL)
    assert on_call.replay_matching(queue=queue, limit=10) == 10
    assert len(list(on_call.dead(queue=queue))) == 20


def test_a_claim_and_its_report_survive_lost_responses(connect, relay, queue) -> None:
    client = connect(relay.url)
    job = client.create(queue=queue)
    relay.faults.append(dropped)
    [held] = client.claim(worker="w", queue=queue, wait_ms=5_000).executions
    relay.faults.extend([own_response(429), LOSSES["cut in the body"]])
    [report] = client.complete([Success(held.execution_id, held.token)])
    assert report.status == 200
    view = client.wait(job.execution_id)
    assert (view.state, view.attempts_used) == ("succeeded", 1)


def test_interrupted_event_stream_resumes_without_a_gap_or_duplicate(connect, relay, queue) -> None:
    client = connect(relay.url)
    client.create_many([NewJob(queue=queue, schedule=LATER)] * 5)
    job_ids(client, queue)
    expected = list(client.events(after="oldest", queue=queue, follow=False))
    relay.faults.extend([rewritten(lambda h, b: chunks(h, b)[: len(b) * 3], close=True), dropped])
    relay.faults.append(rewritten(lambda h, b: until_close(h, b)[:-1], close=True))
    assert list(client.events(after="oldest", queue=queue, follow=False)) == expected
    assert len(expected) >= 5


# --- a proxy's own responses -----------------------------------------------------------------


def test_transient_proxy_errors_are_retried(connect, relay, queue) -> None:
    client = connect(relay.url)
    problem = "Content-Type: application/problem+json\r\n"
    relay.faults.extend(own_response(status) for status in (429, 408, 502, 503, 504))
    relay.faults.append(own_response(429, problem, b'{"title": "Slow down"}'))
    relay.faults.append(own_response(429, problem, b'{"type": "x:y", "title": "", "status": 429}'))
    assert [client.create(queue=queue, schedule=LATER).job_id] == job_ids(client, queue)
    assert not relay.faults


@pytest.mark.parametrize(
    "headers",
    [
        "Retry-After: 120\r\n",
        "Date: Mon, 01 Jan 2024 00:00:00 GMT\r\nRetry-After: Mon, 01 Jan 2024 00:02:00 GMT\r\n",
    ],
    ids=["seconds", "date"],
)
def test_retry_after_beyond_the_deadline_raises_overloaded(connect, relay, headers) -> None:
    relay.faults.append(own_response(429, headers))
    with pytest.raises(Overloaded) as refused:
        connect(relay.url).create()
    assert (refused.value.retry_after_ms, len(relay.requests)) == (120_000, 1)


def test_permanent_proxy_errors_raise_timeball_exceptions(connect, relay) -> None:
    client = connect(relay.url)
    for status, kind in ((301, TimeballError), (403, TimeballError), (413, TooLarge)):
        relay.faults.append(own_response(status, f"Location: {relay.url}/v1/jobs\r\n"))
        with pytest.raises(kind, match=f"responded {status}"):
            client.create()
    relay.faults.append(own_response(200, "Content-Type: text/html\r\n"))
    with pytest.raises(InternalError, match=r"leads to a Timeball node$"):
        client.create()
    assert len(relay.requests) == 4


def test_unreachable_node_is_skipped_or_named_in_the_error(connect, relay, queue) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        down = f"http://127.0.0.1:{unused.getsockname()[1]}"
        assert connect([down, relay.url]).create(queue=queue, schedule=LATER).status == "created"
        with pytest.raises(Unavailable, match=f"{down} could not be reached: connection refused"):
            connect(down, backoff=Backoff(0, 0)).create()


def test_writes_go_straight_to_the_leader_once_it_is_known(connect, shared_cluster, relay, queue):
    client = connect([relay.url, *shared_cluster.urls])
    for _ in range(3):
        job = client.create(queue=queue, schedule=LATER)
    client.job(job.job_id)
    assert [method for method, *_ in relay.requests] == ["POST", "GET"]


def test_calls_on_a_closed_client_raise(connect, relay) -> None:
    client = connect(relay.url)
    client.cluster()
    client.close()
    for call in (client.cluster, client.create, lambda: list(client.events())):
        with pytest.raises(RuntimeError, match="the client is closed"):
            call()


# --- reads -----------------------------------------------------------------------------------


def test_a_default_client_reads_its_writes_from_a_follower(connect, follower, queue) -> None:
    client = connect(follower)
    for _ in range(5):
        job = client.create(queue=queue, schedule=LATER)
        assert client.execution(job.execution_id).state == "scheduled"
        client.cancel(job.job_id)
        assert client.job(job.job_id).state == "cancelled"


def test_follower_catches_up_before_it_returns_not_found(connect, follower, queue) -> None:
    writer = connect(follower)
    for number, read in enumerate(
        (
            lambda client, job, name: client.job(job.job_id),
            lambda client, job, name: client.job_by_name(name),
            lambda client, job, name: client.explain_job(job.job_id),
            lambda client, job, name: list(client.jobs(queue=name)),
            lambda client, job, name: list(client.executions(job=job.job_id)),
            lambda client, job, name: list(client.executions(queue=name)),
            lambda client, job, name: list(client.dead(queue=name)),
        )
    ):
        name = f"{queue}-{number}"
        reader = connect(follower)
        read(reader, writer.put_job(name, queue=name, schedule=NIGHTLY), name)
    for _ in range(3):
        job = writer.create(queue=queue, schedule=LATER)
        assert connect(follower).wait(job.execution_id, wait_ms=0).state == "scheduled"
    with pytest.raises(NotFound):
        writer.job("99999999999")


# --- processes and platforms -----------------------------------------------------------------

FORKING = """
import asyncio, os, sys
from random import Random
from timeball.client import After, Client, SyncClient

url, kind, queue = sys.argv[1:]
options = {"gather_creates_ms": 1} if kind == "gathering" else {}
client = (SyncClient if kind == "sync" else Client)(url, rng=Random(queue), **options)
parent_loop = asyncio.new_event_loop()

def work(run):
    call = (lambda result: result) if kind == "sync" else run
    for number in range(10):
        mine = [os.getpid(), number]
        job = call(client.create(queue=queue, payload=mine, schedule=After(delay_ms=10**7)))
        assert call(client.job(job.job_id)).payload == mine

work(parent_loop.run_until_complete)
children = []
for _ in range(4):
    if not (pid := os.fork()):
        with asyncio.Runner() as runner:
            work(runner.run)
            client.close() if kind == "sync" else runner.run(client.close())
        os._exit(0)
    children.append(pid)
work(parent_loop.run_until_complete)
sys.exit(any([os.waitpid(pid, 0)[1] for pid in children]))
"""


@pytest.mark.parametrize("kind", ["sync", "async", "gathering"])
def test_forked_children_get_their_own_responses(relay, queue, kind) -> None:
    command = [sys.executable, "-c", FORKING, relay.url, kind, queue]
    subprocess.run(command, env=APP.environment(relay.url), check=True, timeout=100)
    with TESTER.sync_client(relay.upstream) as client:
        assert len(job_ids(client, queue)) == 60
    assert len({address for *_, address in relay.requests}) == 5, "the parent keeps its connection"


WITHOUT_UNIX = """
import asyncio, os, select, selectors, signal, socket, sys
selectors.DefaultSelector = selectors.SelectSelector
for module, names in (
    (select, "poll epoll kqueue devpoll"),
    (os, "fork register_at_fork sysconf killpg setsid getpgid pidfd_open memfd_create fdatasync"),
    (signal, "SIGKILL SIGHUP SIGSTOP SIGCONT SIGUSR1 SIGUSR2 SIGPIPE SIGALRM pthread_kill"),
    (socket, "MSG_DONTWAIT"),
):
    for name in names.split():
        vars(module).pop(name, None)
for name in ("fcntl", "resource", "pwd", "grp", "termios", "uvloop"):
    sys.modules[name] = None
from timeball.client import After, Client, SyncClient

url, queue = sys.argv[1:]
with SyncClient(url) as client:
    job = client.create(queue=queue, schedule=After(delay_ms=10**7))
    client.cancel(job.job_id)
    print(client.wait(job.execution_id).state)

async def main():
    async with Client(url) as client:
        await client.job(job.job_id)
        print((await client.wait(job.execution_id)).state)

asyncio.run(main())
"""


def test_clients_work_without_the_calls_that_windows_lacks(follower, queue) -> None:
    command = [sys.executable, "-c", WITHOUT_UNIX, follower, queue]
    output = subprocess.check_output(command, env=APP.environment(follower), timeout=100)
    assert output.split() == [b"cancelled"] * 2
