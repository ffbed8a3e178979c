"""What all tests share: a cluster of real processes, the list of compiled modules."""

import asyncio
import gc
import importlib.util
import logging
import os
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from pathlib import Path

import pytest
import pytest_asyncio
from hypothesis import HealthCheck, Phase, settings
from hypothesis.internal.conjecture import providers

from support import patient_nodes
from support.real_clusters import RealCluster
from timeball.client.api.base import wall_ms
from timeball.client.durable.base.variables import STRICT_NOTE
from timeball.client.testing.replay_check import ReplayChecks
from timeball.client.testing.virtual_time import VirtualTime
from timeball.client.transport import guards
from timeball.cluster.dev import local_cluster

pytest_plugins = [
    "support.fixtures",
    "support.forked_nodes",
    "support.packing",
    "support.selection",
]
if "TIMEBALL_OPENAPI_EXAMPLES" in os.environ:  # only the long run of test_openapi.py needs it
    pytest_plugins.append("schemathesis.pytest.plugin")

TESTS = Path(__file__).parent

_START_MS = 1_767_270_896_789
"""2026-01-01T12:34:56.789Z. Like the real time, it is on no boundary of a schedule."""
_UPTIME_S = 1_000.0

# Scripts and handlers that a test starts in another process import `support` too.
_PATHS = (os.environ.get("PYTHONPATH"), str(TESTS), str(patient_nodes.DIRECTORY))
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, _PATHS))
# Timeball uses nothing deprecated there either. A fork warns of the threads of any library.
os.environ.setdefault(
    "PYTHONWARNINGS",
    r"error::DeprecationWarning:/timeball\..*/,ignore:This process:DeprecationWarning",
)
os.environ["TIMEBALL_DISPOSABLE_DATA"] = "1"  # the temporary directory may be in memory

# A busy machine must not fail a property; pytest-timeout still ends a test that hangs.
_PATIENT = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}
settings.register_profile("random", derandomize=False, **_PATIENT)  # `make fuzz`
settings.register_profile("repeatable", derandomize=True, database=None, **_PATIENT)
settings.register_profile(
    "mutants", settings.get_profile("ci"), phases=set(Phase) - {Phase.shrink, Phase.explain}
)
settings.load_profile("repeatable")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from scanning thousands of collected tests again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(5_000)  # the default of 700 causes many full collections
        gc.enable()


def pytest_configure(config: pytest.Config) -> None:
    # Hypothesis also draws literals from the modules that are imported so far. Its examples would
    # then depend on unrelated code and on the order of tests, in spite of the fixed seed.
    if not config.getoption("--hypothesis-profile"):
        assert hasattr(providers, "is_local_module_file")
        providers.is_local_module_file = lambda _: False
    # Each parallel worker has its own ports: those of a stopped node look free to the others.
    worker = getattr(config, "workerinput", None)
    if worker is not None:
        share = len(local_cluster.PORTS) // worker["workercount"]
        first = int(worker["workerid"].removeprefix("gw")) % worker["workercount"] * share
        local_cluster.PORTS = local_cluster.PORTS[first : first + share]
        os.environ["PORTS_OF_TEST"] = f"{local_cluster.PORTS.start} {local_cluster.PORTS.stop}"


class _ViewFailures(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.logged: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.logged.append(self.format(record))


@pytest.fixture(autouse=True)
def view_failures() -> Iterator[list[str]]:
    """A node survives a derived view that fails, but a test does not, unless it clears this."""
    handler, logger = _ViewFailures(), logging.getLogger("timeball.cluster.derived.failures")
    logger.addHandler(handler)
    yield handler.logged
    logger.removeHandler(handler)
    assert not handler.logged, handler.logged[0]


@pytest.fixture(autouse=True, scope="session")
def _no_view_fails_in_a_real_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    yield
    for path in tmp_path_factory.getbasetemp().rglob("*.log"):
        log = path.read_bytes() if path.is_file() else b""
        found = log.find(b"derived view failed")
        assert found < 0, f"{path}: {log[found : found + 3000].decode(errors='replace')}"


def _set_real_time_of_test_clusters(patch: pytest.MonkeyPatch, clock: Callable[[], int]) -> None:
    for module in ("cluster", "frozen_time", "inline_node"):
        patch.setattr(f"timeball.client.testing.{module}.wall_ms", clock)


class _VirtualTimeAtFixedUptime(VirtualTime):
    def __init__(self, start_ms: int, max_freeze_s: float) -> None:
        loop = asyncio.get_running_loop()
        if isinstance(loop, asyncio.BaseEventLoop):
            has_real_clock = "time" not in vars(loop)
            has_timers = any(not timer.cancelled() for timer in loop._scheduled)
            if has_real_clock and not has_timers:  # a jump of the clock would move those
                loop.time = lambda: _UPTIME_S
        super().__init__(start_ms, max_freeze_s)


@pytest.fixture(autouse=True, scope="session")
def _fixed_origins_of_virtual_time() -> Iterator[None]:
    """The jitter of retries depends on the date, and the rounding of timers on the uptime."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("timeball.client.testing.cluster.VirtualTime", _VirtualTimeAtFixedUptime)
        _set_real_time_of_test_clusters(patch, lambda: _START_MS)
        yield


@pytest.fixture
def real_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let test clusters read the real time and uptime, as they do for users."""
    monkeypatch.setattr("timeball.client.testing.cluster.VirtualTime", VirtualTime)
    _set_real_time_of_test_clusters(monkeypatch, wall_ms)


@pytest.fixture
def with_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Configure an object store, for which a test cluster uses a temporary one."""
    monkeypatch.setenv("TIMEBALL_STORE", str(tmp_path / "store"))


@pytest.fixture
def real_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start nodes with the timeouts that users get. Any request may then meet an election."""
    monkeypatch.setenv("REAL_TIMEOUTS", "1")


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[RealCluster]:
    """Three secured nodes, for tests that end none of them. Each test uses queues of its own.

    Tests that use it run in the session's loop: `pytest.mark.asyncio(loop_scope="session")`.
    """
    cluster = RealCluster.in_directory(tmp_path_factory.mktemp("cluster"))
    async with cluster:
        yield cluster
    for name in cluster.names:
        log = cluster.log_path(name).read_text("utf-8")
        assert "Traceback" not in log, f"node {name}: {log[-3000:]}"


@pytest.fixture(scope="session")
def compiled_modules() -> list[Path]:
    """The sources that are compiled ahead of time, relative to the root (see `setup.py`)."""
    spec = importlib.util.spec_from_file_location(
        "timeball_setup", Path(__file__).resolve().parents[1] / "setup.py"
    )
    assert spec is not None
    assert spec.loader is not None
    setup = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(setup)
    listed: list[Path] = setup.compiled_modules()
    return listed


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Escape lone surrogates in captured output, which pytest-xdist cannot send."""
    report = yield
    report.sections = [
        (title, text.encode(errors="backslashreplace").decode()) for title, text in report.sections
    ]
    return report


@pytest.fixture(autouse=True)
def _no_guards_of_a_deploy_check() -> Iterator[None]:
    """A check refuses the threads that it has left for good. Later tests may share such a one."""
    yield
    guards.BEFORE_WRITE.clear()


@pytest.fixture(autouse=True)
def no_extra_replays(monkeypatch: pytest.MonkeyPatch) -> None:
    """These tests count replays and attempts, so by default a mismatch only fails its attempt.

    A test of the clusters' own default overrides this fixture.
    """
    wrap = ReplayChecks.wrap

    def without_replay(checks, handler, context):
        if checks._check_replays is not None:
            return wrap(checks, handler, context)
        context.notes[STRICT_NOTE] = True
        return handler

    monkeypatch.setattr(ReplayChecks, "wrap", without_replay)
