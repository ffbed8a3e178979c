"""Timeball's pytest fixtures, their marker, and the setting that forbids real clusters.

pytest loads this module wherever Timeball is installed, so it imports nothing of Timeball until a
test uses a fixture. That is also why it is not in `timeball.client`, whose import is not free.
"""

import contextlib
import os
import sys
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec

    from timeball.client.testing import (
        ImmediateCluster,
        RecordingCluster,
        SyncVirtualCluster,
        VirtualCluster,
    )

_FORBID = "timeball_forbid_real_clusters"
_REAL = "timeball_real_cluster"
_VARIABLE = "TIMEBALL_FORBID_REAL_CLUSTERS"
# One marker may serve tests with different fixtures, so each drops the others' options.
_ONLY_INLINE = ("retry", "skip_delays", "raise_errors")
_ONLY_VIRTUAL = ("patience", "patience_s")
_LOOP_SCOPES = ("function", "class", "module", "package", "session")


def pytest_addoption(parser: pytest.Parser) -> None:
    """Register the setting."""
    text = "fail any call that would reach a real Timeball cluster"
    parser.addini(_FORBID, text, type="bool", default=True)


class _PlainImports:
    """Finds Timeball's modules without pytest's import hook.

    pytest rewrites the asserts of each package that has a plugin. That compiles hundreds of modules
    again in every new environment.
    """

    def __init__(self, hook: object) -> None:
        self._skipped = (_PlainImports, type(hook))  # pytest may run inside another pytest

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if not name.startswith("timeball."):
            return None
        finders = [each for each in sys.meta_path if not isinstance(each, self._skipped)]
        return next(filter(None, (each.find_spec(name, path, target) for each in finders)), None)


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Apply the setting, and spare Timeball's modules, before the project imports any."""
    finder = _PlainImports(early_config.pluginmanager.rewrite_hook)
    sys.meta_path.insert(0, finder)
    early_config.add_cleanup(lambda: sys.meta_path.remove(finder))
    _apply_setting(early_config)


def _apply_setting(config: pytest.Config) -> None:
    """Forbid real clusters through the variable, which needs no import and reaches subprocesses."""
    if not config.getini(_FORBID):
        return
    before = os.environ.get(_VARIABLE)
    # With `--basetemp`, a test's directory need not be in the system's temporary one.
    base = config.known_args_namespace.basetemp
    _set_variable(os.path.abspath(base) if base else "1")
    config.add_cleanup(lambda: _set_variable(before))


def _set_variable(value: str | None) -> None:
    if value is None:
        os.environ.pop(_VARIABLE, None)
    else:
        os.environ[_VARIABLE] = value
    guards = sys.modules.get("timeball.client.transport.guards")
    if guards is not None:  # or else its import reads the variable
        guards.follow_variable()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Decide by its markers whether a test and its fixtures may reach real clusters."""
    if "django.db" in sys.modules and "timeball.client" in sys.modules:
        from timeball.client.outbox.adapters.django_test_cases import treat_atomic_as_commit

        treat_atomic_as_commit()  # or a real cluster would get no job from inside a `TestCase`
    with contextlib.ExitStack() as stack:
        for marker in item.iter_markers(_REAL):
            from timeball.client.api.connection import parse_urls
            from timeball.client.transport.guards import allowing

            urls = marker.args[0] if marker.args else marker.kwargs.get("urls")
            # This hook spans the set-up and the teardown too, so the test's fixtures are covered.
            stack.enter_context(allowing(None if urls is None else parse_urls(urls)))
        yield


def pytest_configure(config: pytest.Config) -> None:
    """Register the markers, and an async fixture for each event loop that a test may run in."""
    _apply_setting(config)  # a conftest.py may have loaded this plugin
    config.addinivalue_line(
        "markers",
        "timeball(tasks=(), **options): an App or a list of tasks, and the other arguments of the "
        "test's Timeball cluster",
    )
    config.addinivalue_line(
        "markers", f"{_REAL}(urls=None): the test means to reach a real Timeball cluster"
    )
    # anyio's plugin runs plain async fixtures, whereas pytest-asyncio has its own decorator.
    _register_cluster(config, "anyio", pytest.fixture)
    if _has_pytest_asyncio(config):
        import pytest_asyncio

        # A virtual cluster works only in the loop that started it, and a fixture's loop is fixed
        # when it is defined. `timeball_cluster` picks the one of its test.
        for scope in _LOOP_SCOPES:
            _register_cluster(config, scope, pytest_asyncio.fixture, loop_scope=scope)


def _has_pytest_asyncio(config: pytest.Config) -> bool:
    return any(map(config.pluginmanager.hasplugin, ("asyncio", "pytest_asyncio.plugin")))


def _register_cluster(config: pytest.Config, loop: str, fixture: Any, **options: str) -> None:
    # pytest collects fixtures from plugin objects, which can still be registered at this point.
    class AsyncFixture:
        @fixture(name=f"_timeball_{loop}_cluster", **options)  # type: ignore[untyped-decorator]
        async def cluster(self, request: pytest.FixtureRequest) -> AsyncIterator[VirtualCluster]:
            from timeball.client.testing import VirtualCluster

            with _reporting(has_workers=True):
                async with VirtualCluster(**_options(request, _ONLY_INLINE)) as cluster:
                    yield cluster

    config.pluginmanager.register(AsyncFixture(), f"timeball-{loop}-cluster")


@pytest.fixture
def timeball_cluster(request: pytest.FixtureRequest) -> VirtualCluster:
    """A started `VirtualCluster`, in the event loop of an async test. See the `timeball` marker."""
    # This fixture is synchronous, so that it can choose among the async ones for each test.
    cluster: VirtualCluster = request.getfixturevalue(f"_timeball_{_loop_of(request)}_cluster")
    return cluster


def _loop_of(request: pytest.FixtureRequest) -> str:
    """Return the scope of the loop in which pytest-asyncio runs a test, or else "anyio"."""
    marker = request.node.get_closest_marker("asyncio")
    if marker is None or not _has_pytest_asyncio(request.config):
        uses_anyio = "anyio_backend" in request.fixturenames
        return "function" if _has_pytest_asyncio(request.config) and not uses_anyio else "anyio"
    scope = marker.kwargs.get("loop_scope") or marker.kwargs.get("scope")
    return str(scope or request.config.getini("asyncio_default_test_loop_scope"))


@pytest.fixture
def timeball_immediate(request: pytest.FixtureRequest) -> Iterator[ImmediateCluster]:
    """An `ImmediateCluster`: each job runs before its enqueue returns."""
    from timeball.client.testing import ImmediateCluster

    with _reporting(), ImmediateCluster(**_options(request, _ONLY_VIRTUAL)) as cluster:
        yield cluster


@pytest.fixture
def timeball_recording(request: pytest.FixtureRequest) -> Iterator[RecordingCluster]:
    """A `RecordingCluster`: jobs are recorded, and run only on request."""
    from timeball.client.testing import RecordingCluster

    with _reporting(), RecordingCluster(**_options(request, _ONLY_VIRTUAL)) as cluster:
        yield cluster


@pytest.fixture
def timeball_sync_cluster(request: pytest.FixtureRequest) -> Iterator[SyncVirtualCluster]:
    """A started `SyncVirtualCluster`, for plain tests. See the `timeball` marker."""
    from timeball.client.testing import SyncVirtualCluster

    with (
        _reporting(has_workers=True),
        SyncVirtualCluster(**_options(request, _ONLY_INLINE)) as cluster,
    ):
        yield cluster


def _reporting(*, has_workers: bool = False) -> contextlib.AbstractContextManager[None]:
    from timeball.client.runtime.mistakes_in_tests import reporting_to_test

    return reporting_to_test(has_workers=has_workers)


def _options(request: pytest.FixtureRequest, without: tuple[str, ...]) -> dict[str, Any]:
    """Merge the `timeball` markers of the module, class and test; the closest wins."""
    from timeball.client import App

    options: dict[str, Any] = {}
    for marker in request.node.iter_markers("timeball"):
        given = dict(marker.kwargs)
        if len(marker.args) > 1 or not all(isinstance(each, App) for each in marker.args):
            raise TypeError(
                "the timeball marker takes an App or keywords, as in timeball(app) or "
                "timeball(tasks=[send])"
            )
        for app in [*marker.args, *([given.pop("app")] if "app" in given else [])]:
            given["tasks"] = [app, *given.get("tasks", ())]
        # pytest yields the closest marker first.
        options = {**given, **options}
    return {name: value for name, value in options.items() if name not in without}
