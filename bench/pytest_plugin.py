"""The pytest fixtures `timeball_cluster` and `timeball_sync_cluster`: a cluster in virtual time.

pytest loads this module wherever Timeball is installed, so it imports nothing of Timeball until a
test uses a fixture. That is also why it is not in `timeball.client`, whose import is not free.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from timeball.client.testing import SyncVirtualCluster, VirtualCluster


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker, and the async fixture in the form that the async test runner needs."""
    config.addinivalue_line(
        "markers",
        "timeball(tasks=(), start=..., queues=None, seed=0, patience_s=5): the tasks that a worker "
        "runs during the test, and the options of its virtual cluster",
    )
    decorate: Any = pytest.fixture(name="timeball_cluster")
    if any(map(config.pluginmanager.hasplugin, ("asyncio", "pytest_asyncio.plugin"))):
        import pytest_asyncio

        try:
            decorate = pytest_asyncio.fixture(name="timeball_cluster", loop_scope="function")
        except TypeError:  # before pytest-asyncio 0.24
            decorate = pytest_asyncio.fixture(name="timeball_cluster")

    class AsyncFixture:
        @decorate  # type: ignore[untyped-decorator]
        async def cluster(self, request: pytest.FixtureRequest) -> AsyncIterator[VirtualCluster]:
            """A started `VirtualCluster`, for async tests. See the `timeball` marker."""
            from timeball.client import Worker
            from timeball.client.testing import VirtualCluster

            options = _options(request)
            tasks = options.pop("tasks", ())
            async with VirtualCluster(**options) as cluster, contextlib.AsyncExitStack() as stack:
                if tasks:
                    await stack.enter_async_context(Worker(cluster.client(), tasks=tasks))
                yield cluster

    config.pluginmanager.register(AsyncFixture(), "timeball-async-fixture")


@pytest.fixture
def timeball_sync_cluster(request: pytest.FixtureRequest) -> Iterator[SyncVirtualCluster]:
    """A started `SyncVirtualCluster`, for plain tests. See the `timeball` marker."""
    from timeball.client import Worker
    from timeball.client.testing import SyncVirtualCluster

    options = _options(request)
    tasks = options.pop("tasks", ())
    with SyncVirtualCluster(**options) as cluster, contextlib.ExitStack() as stack:
        if tasks:
            stack.enter_context(cluster.working(lambda client: Worker(client, tasks=tasks)))
        yield cluster


def _options(request: pytest.FixtureRequest) -> dict[str, Any]:
    """Merge the `timeball` markers of the module, class and test; the closest wins."""
    options: dict[str, Any] = {}
    for marker in request.node.iter_markers("timeball"):
        if marker.args:
            raise TypeError("the timeball marker takes keywords, as in timeball(tasks=[send])")
        options = {**marker.kwargs, **options}
    return options
