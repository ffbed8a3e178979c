"""The job keywords match the request messages, and appear in the signatures that users see."""

import inspect
import pydoc

import pytest

from timeball.client import Client, Every, NewJob, SyncClient
from timeball.client.api.job_keywords import CreateKeywords, JobKeywords
from timeball.client.messages import JobPut


def test_every_job_request_field_is_a_keyword_argument():
    # The library sets `derived`, to say which values a job has inherited.
    assert {*CreateKeywords.__annotations__, "payload", "derived"} == set(NewJob.__struct_fields__)
    explicit = {"payload", "schedule", "steps", "of_task"}
    assert explicit <= set(inspect.signature(Client.put_job).parameters)
    assert {*JobKeywords.__annotations__, *explicit} == set(JobPut.__struct_fields__)


@pytest.mark.parametrize("kind", [Client, SyncClient])
def test_help_lists_each_keyword_with_its_default(kind):
    client = kind("http://127.0.0.1:1")
    for method in (client.create, client.put_job):
        text = pydoc.render_doc(method, renderer=pydoc.plaintext)
        assert "priority: int = 5" in text
        assert not {"self", "options"} & set(inspect.signature(method).parameters)


def test_an_unknown_keyword_is_rejected_before_anything_is_sent():
    client = SyncClient("http://127.0.0.1:1")
    with pytest.raises(TypeError, match=r"create\(\): unknown option 'priorty' .*'priority'"):
        client.create(priorty=1)
    with pytest.raises(TypeError, match=r"put_job\(\): unknown option 'idempotency_key'"):
        client.put_job("a", schedule=Every(interval_ms=1_000), idempotency_key="k")
