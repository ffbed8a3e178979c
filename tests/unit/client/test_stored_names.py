"""Stored data names Timeball's classes by the modules that they had when it was written."""

from importlib.util import find_spec
from types import SimpleNamespace

from timeball.client import RetryLater
from timeball.client.runtime.stored_names import MOVED


def test_every_stored_module_name_leads_to_a_module_that_exists():
    assert [new for new in MOVED.values() if not find_spec(f"timeball.client.{new}")] == []


def test_django_gets_a_path_that_it_can_import_for_an_error_of_a_moved_module():
    from django.utils.module_loading import import_string

    from timeball.client.django.jobs import _class_path

    backtrace = "Traceback (most recent call last):\ntimeball.client.context.RetryLater: busy\n"
    attempt = SimpleNamespace(outcome="failed", error_type="RetryLater", backtrace=backtrace)
    assert import_string(_class_path(attempt)) is RetryLater
