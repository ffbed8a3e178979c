"""Shared unit test fixtures: a log that applies at once, parts of a node, a memory probe."""

import dataclasses
import tracemalloc

import pytest

from timeball._system import limits
from timeball.cluster.api.pipeline.router import Router
from timeball.cluster.api.routes import all_routes
from timeball.cluster.dispatch.dispatcher import Dispatcher
from timeball.cluster.raft.errors import ConsensusError
from timeball.cluster.runtime.inline_future import InlineFuture
from timeball.cluster.services.node import Services
from timeball.cluster.state.machine import ApplyResult, StateMachine
from timeball.cluster.state.schema.definitions import RetryPolicy
from timeball.cluster.state.schema.operations import (
    CancelJobs,
    Claim,
    CreateJobs,
    Expire,
    Fail,
    Failure,
    Lead,
    NewJob,
    PurgeDead,
    Release,
    Replay,
    ReportProgress,
    Start,
    Succeed,
    Success,
    encode_entry,
)
from timeball.cluster.state.schema.settings import ClusterSettings

EPOCH_MS = 1_764_480_000_000
PLAIN = RetryPolicy(max_attempts=3, initial_ms=1_000, multiplier_pct=200, jitter_pct=0)


class OpenMachine(StateMachine):
    """Not compiled, so that a test can replace a method."""


class Log:
    """One state machine and the virtual time of its log. Holds are (job, nominal_ms)."""

    def __init__(self) -> None:
        self.machine = OpenMachine()
        self.index = 0
        self.now_ms = EPOCH_MS
        self.applied = ApplyResult(None, [], [])

    def apply(self, *operations):
        """Apply one entry at the current virtual time, and return its results."""
        self.index += 1
        self.applied = self.machine.apply(self.index, encode_entry(self.now_ms, operations))
        assert self.applied.halt is None, self.applied.halt
        return self.applied.results

    def pass_ms(self, ms):
        self.now_ms += ms

    def settings(self, **changes):
        (refused,) = self.apply(Lead("n1", ClusterSettings(**changes)))
        assert refused is None

    def create_all(self, *jobs, request_id=""):
        return self.apply(CreateJobs(request_id, jobs))[0].jobs

    def create(self, queue="mail", payload=b"\xc0", retry=PLAIN, **rest):
        (created,) = self.create_all(NewJob(queue, payload, retry=retry, **rest))
        return created.job, created.nominal_ms

    def claim(self, *holds, worker="w1", request_id="", lease_ms=10_000):
        return self.apply(Claim(worker, request_id, lease_ms, holds))[0]

    def claimed(self, **job):
        """Create and lease an execution. Return its hold and token."""
        hold = self.create(**job)
        (token,) = self.claim(hold)
        assert token
        return hold, token

    def start(self, hold, token):
        return self.apply(Start([(*hold, token)]))[0][0]

    def report_progress(self, hold, token, progress):
        return self.apply(ReportProgress([(*hold, token, progress)]))[0][0]

    def succeed(self, hold, token, result=b"\x01", started_ms=0):
        return self.apply(Succeed([Success(*hold, token, result, started_ms)]))[0][0]

    def fail(self, hold, token, **rest):
        return self.apply(Fail([Failure(*hold, token, **rest)]))[0][0]

    def release(self, hold, token):
        return self.apply(Release([(*hold, token)]))[0][0]

    def expire(self, hold, token, timed_out=False):
        return self.apply(Expire([(*hold, token, timed_out)]))[0][0]

    def cancel(self, hold):
        return self.apply(CancelJobs([hold[0]]))[0][0]

    def replay(self, hold, token=0):
        return self.apply(Replay([(*hold, token)]))[0][0]

    def purge(self, hold, token=0):
        return self.apply(PurgeDead([(*hold, token)]))[0][0]

    def execution(self, hold):
        return self.machine.execution(*hold)

    def claim_when_due(self, hold, **rest):
        """Let time pass until the execution is due, then claim it."""
        self.now_ms = max(self.now_ms, self.execution(hold).due_ms)
        (token,) = self.claim(hold, **rest)
        assert token
        return token


@pytest.fixture
def log() -> Log:
    log = Log()
    log.settings()
    return log


@pytest.fixture
def bytes_grown_by():
    """Return the memory growth in bytes over 5,000 rounds of traffic, after a warm-up."""

    def measure(traffic):
        traffic(2_000)
        tracemalloc.start()
        try:
            traffic(500)
            before = tracemalloc.get_traced_memory()[0]
            traffic(5_000)
            return tracemalloc.get_traced_memory()[0] - before
        finally:
            tracemalloc.stop()

    return measure


def absent(kind):
    """Return a placeholder of the type that compiled code requires. Any use of it fails."""

    class Absent(kind):
        def __init__(self):
            pass

        def __getattribute__(self, name):
            if name == "unloads":  # the route of each read notes it, before any wait
                return 0
            raise AssertionError(f"this test has no {kind.__name__} to ask for {name}")

    return Absent()


def make_services(decide=None, **parts):
    """Return the services of a node that has only the given parts.

    `decide` replaces its log: it returns or raises the result of each proposed operation.
    """
    nothing = {
        field.name: None
        for field in dataclasses.fields(Services)
        if field.default is field.default_factory is dataclasses.MISSING
    }
    nothing |= {
        "state": absent(StateMachine),
        "dispatcher": absent(Dispatcher),
        "openapi_document": b"",
    }

    def propose(operation):
        result = InlineFuture()
        try:
            result.set_result(decide(operation))
        except ConsensusError as error:
            result.set_exception(error)
        return result

    return Services(**nothing | {"propose": propose} | parts)


@pytest.fixture
def services_with():
    return make_services


def call_handler(services, request):
    """Route a request and call its handler directly, without the pipeline around it."""
    route, request.parameters = Router(all_routes(services)).find(request.method, request.path)
    return route.handler(request)


def start_at_newest_level(state):
    """Raise a new state's feature level, as a leader does before it serves, without an entry."""
    state._store.level = state.supported_level
    state.limits.adopt_level(state.level)


def set_release(cluster, level):
    """Make a virtual cluster act like a release whose highest feature level is `level`."""
    state = cluster._node.group.state
    state.supported_level = state._store.level = level
    state.limits.adopt_level(level)


@pytest.fixture
def many_open_files():
    """Allow both ends of hundreds of connections. On macOS, a process starts with 256 files."""
    before = limits.open_files_limit()
    limits.raise_open_files_limit([4_096])
    yield
    if before > 0:
        import resource  # not on Windows

        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (before, hard))
