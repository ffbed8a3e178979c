"""What all tests share: markers, a cluster of real processes, the list of compiled modules."""

from __future__ import annotations

import gc
import importlib.util
import logging
import os
from collections.abc import AsyncIterator, Generator, Iterator
from pathlib import Path

import pytest
import pytest_asyncio
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from support import patient_node
from timeball.cluster.dev import local_cluster
from timeball.cluster.dev.local_cluster import LocalCluster

pytest_plugins = ["support.fixtures"]

TESTS = Path(__file__).parent
MARKED = {
    "slow": (
        "properties/test_core_interpreted.py",
        "properties/test_timetable_model.py",
        "simulation/test_simulation_seeds.py",
        "simulation/test_simulation_unsafe.py",
        "unit/cluster/dispatch/test_dispatch_nights.py",
    ),
    "realtime": ("integration/", "compatibility/transcripts/", "project/test_distribution.py"),
    "load": (
        "integration/bench/test_bench_",
        "integration/bench/test_chaos.py",
        "integration/bench/test_demo.py",
        "integration/bench/test_hangups.py",
        "integration/cluster/test_operation.py::test_overload_rejects",
        "project/test_distribution.py",
    ),
}
"""For each marker (see pyproject.toml), the prefixes of the tests that get it."""

# Scripts and handlers that a test starts in another process import `support` too.
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(TESTS)]))

# A busy machine must not fail a property; pytest-timeout still ends a test that hangs.
_PATIENT = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}
settings.register_profile("random", derandomize=False, **_PATIENT)  # `make fuzz`
settings.register_profile("repeatable", derandomize=True, database=None, **_PATIENT)
settings.load_profile("repeatable")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Apply `MARKED`. A test that is `realtime` or `compiles` is also `slow`.

    `--timeout` also applies to tests that have a timeout of their own.
    """
    timeout_s = config.getoption("timeout", None)
    for item in items:
        if timeout_s:
            item.add_marker(pytest.mark.timeout(timeout_s), append=False)
        name = f"{item.path.relative_to(TESTS).as_posix()}::{item.name}"
        for marker, prefixes in MARKED.items():
            if name.startswith(prefixes):
                item.add_marker(marker)
        if item.get_closest_marker("realtime") or item.get_closest_marker("compiles"):
            item.add_marker("slow")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from scanning thousands of collected tests again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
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


class _ViewFailures(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.logged: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.logged.append(self.format(record))


@pytest.fixture(autouse=True)
def view_failures() -> Iterator[list[str]]:
    """A node survives a derived view that fails, but a test does not, unless it clears this."""
    handler, logger = _ViewFailures(), logging.getLogger("timeball.cluster.derived")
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


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[LocalCluster]:
    """Three started nodes, for tests that end none of them. Each test uses queues of its own.

    Tests that use it run in the session's loop: `pytest.mark.asyncio(loop_scope="session")`.
    """
    cluster = LocalCluster.in_directory(tmp_path_factory.mktemp("cluster"))
    cluster.launcher = patient_node.LAUNCHER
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
