"""Which address wins: `configure`, Django's settings, `TIMEBALL_URLS` and `default`."""

import os
import sys
import warnings
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from timeball import configure
from timeball.client import (
    DEFAULT_URLS,
    SyncClient,
    UsageWarning,
    Worker,
    current_client,
    current_sync_client,
    task,
)
from timeball.client.api.connection import resolve
from timeball.client.worker.hosting.discovery import Discovered

OF_CODE, OF_TASKS, OF_VARIABLE, OF_SETTING, OF_DEFAULT = (
    f"http://127.0.0.1:{port}" for port in range(1, 6)
)
WAIT = timedelta(seconds=3)


@task
def send() -> None: ...


async def passing(job, call_next):
    return await call_next(job)


@pytest.fixture(autouse=True)
def _nothing_names_an_address(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("TIMEBALL_URLS", raising=False)
    monkeypatch.delitem(sys.modules, "django.conf", raising=False)  # another test's project
    yield
    configure()


@pytest.fixture
def settings(monkeypatch):
    """Stands for Django's. tests/integration/directory/test_addresses.py has a real project."""
    loaded = SimpleNamespace(configured=True)
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=loaded))
    return loaded


def backend(**options):
    return {"default": {"BACKEND": "timeball.client.django.TimeballBackend", "OPTIONS": options}}


def address():
    return ",".join(current_client().connection_settings.urls)


def test_each_source_overrides_those_below_it(monkeypatch, settings):
    assert address() == ",".join(DEFAULT_URLS)
    configure(default=OF_DEFAULT)
    assert address() == OF_DEFAULT
    settings.TIMEBALL_URLS = [OF_SETTING]
    assert address() == OF_SETTING
    monkeypatch.setenv("TIMEBALL_URLS", OF_VARIABLE)
    assert address() == OF_VARIABLE
    settings.TASKS = backend(URLS=OF_TASKS)
    assert address() == OF_TASKS
    configure(OF_CODE, default=OF_DEFAULT)
    assert address() == OF_CODE


def test_default_also_serves_clients_and_workers_without_an_address(monkeypatch):
    before_the_import = resolve(None)
    monkeypatch.setenv("TIMEBALL_URLS", " ")
    configure(default=OF_DEFAULT)
    with SyncClient() as client:
        assert client.stepped.connection_settings.urls == (OF_DEFAULT,)
    assert Worker(tasks=[send]).client.connection_settings.urls == (OF_DEFAULT,)
    assert Discovered().choose_cluster(before_the_import).urls == (OF_DEFAULT,)
    assert Discovered().choose_cluster(resolve(OF_CODE)).urls == (OF_CODE,)


def test_worker_follows_a_variable_that_its_module_has_loaded(monkeypatch):
    before_the_import = resolve(None)
    configure(default="dir:jobs")
    monkeypatch.setenv("TIMEBALL_URLS", OF_VARIABLE)
    assert Discovered().choose_cluster(before_the_import).urls == (OF_VARIABLE,)


def test_key_of_the_environment_goes_to_the_default(monkeypatch):
    monkeypatch.setenv("TIMEBALL_API_KEY", "secret")
    before_the_import = resolve(None, urls_later=True)
    configure(default=OF_DEFAULT)
    chosen = Discovered().choose_cluster(before_the_import)
    assert (chosen.urls, chosen.api_key) == ((OF_DEFAULT,), "secret")


@pytest.mark.parametrize("keyword", ["urls", "default"])
@pytest.mark.parametrize("path", [Path("my jobs, old"), "dir:my jobs, old"])
def test_directory_is_fixed_at_the_call(keyword, path, tmp_path, monkeypatch):
    configure(**{keyword: path})
    monkeypatch.chdir("/")
    assert address() == f"dir:{os.path.realpath(tmp_path)}/my jobs, old"


@pytest.mark.parametrize(
    ("given", "error", "says"),
    [
        ("data/jobs", ValueError, "dir: for a directory"),
        ("", ValueError, "expected 1 to"),
        (7001, TypeError, "the Path of a directory"),
        ([Path("jobs")], TypeError, "the Path of a directory"),
    ],
)
def test_invalid_default_is_refused_and_changes_nothing(given, error, says, monkeypatch):
    configure(OF_CODE)
    monkeypatch.setenv("TIMEBALL_URLS", OF_VARIABLE)
    with pytest.raises(error, match=says):
        configure(OF_TASKS, default=given)
    assert address() == OF_CODE


@pytest.mark.parametrize("first", ["urls", "default"])
@pytest.mark.parametrize(
    "later",
    [
        {"failover_wait": WAIT},
        {"timeout": WAIT},
        {"middleware": [passing]},
        {"middleware": []},
        {"api_key": "secret"},
    ],
)
def test_later_call_without_an_address_keeps_it_until_a_bare_call(first, later):
    configure(**{first: OF_CODE})
    configure(**later)
    assert address() == OF_CODE
    configure()
    assert address() == ",".join(DEFAULT_URLS)


def test_later_call_without_urls_keeps_the_other_settings():
    configure(OF_CODE, api_key="secret", timeout=WAIT, middleware=[passing])
    configure(failover_wait=WAIT)
    configure(default=OF_DEFAULT)
    client = current_client()
    assert (address(), client.connection_settings.api_key) == (OF_CODE, "secret")
    assert (client.timeout_ms, client._middleware) == (3_000, (passing,))
    assert client._policy.breaker is not None


def test_later_call_with_urls_keeps_nothing():
    configure(OF_CODE, api_key="secret", failover_wait=WAIT, middleware=[passing])
    configure(OF_TASKS)
    client = current_client()
    assert (client.connection_settings.api_key, client._middleware) == (None, ())
    assert client._policy.breaker is None


def test_call_without_an_address_keeps_that_of_the_django_backend(settings):
    settings.TASKS = backend(URLS=OF_TASKS, API_KEY="secret")
    configure(timeout=WAIT)
    client = current_client()
    assert (address(), client.connection_settings.api_key) == (OF_TASKS, "secret")
    assert client.timeout_ms == 3_000


def test_key_for_the_variables_cluster_does_not_go_to_that_of_the_backend(settings, monkeypatch):
    settings.TASKS = backend(URLS=OF_TASKS)
    configure(api_key="secret")
    assert (address(), current_client().connection_settings.api_key) == (OF_TASKS, "secret")
    monkeypatch.setenv("TIMEBALL_URLS", OF_VARIABLE)
    assert (address(), current_client().connection_settings.api_key) == (OF_VARIABLE, "secret")


@pytest.mark.parametrize("exported", [OF_VARIABLE, "dir:elsewhere"])
@pytest.mark.parametrize("is_loaded_later", [False, True])
def test_directory_in_the_code_wins_over_the_variable_with_one_warning(
    exported, is_loaded_later, monkeypatch
):
    with warnings.catch_warnings(record=True, action="always") as caught:
        if not is_loaded_later:
            monkeypatch.setenv("TIMEBALL_URLS", exported)
        configure("dir:jobs")
        monkeypatch.setenv("TIMEBALL_URLS", exported)
        current_sync_client()
        configure(failover_wait=WAIT)
        assert address().endswith("/jobs")
    (warning,) = caught
    assert (warning.category, warning.filename) == (UsageWarning, __file__)
    assert "configure(default=...)" in str(warning.message)


@pytest.mark.filterwarnings("error")
def test_directory_that_the_variable_names_too_is_quiet(monkeypatch, tmp_path):
    monkeypatch.setenv("TIMEBALL_URLS", "dir:jobs")
    configure(tmp_path / "jobs")
    monkeypatch.chdir("/")
    assert address() == f"dir:{os.path.realpath(tmp_path)}/jobs"
