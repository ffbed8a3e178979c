"""The keyword arguments that select the executions of a bulk action."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypedDict

from timeball.client.api.executions import search_parameters
from timeball.client.messages import BulkFilterState
from timeball.client.times import Time, instant


class BulkFilterKeywords(TypedDict, total=False):
    """The filters of `search_executions`, and ranges of creation and due times."""

    query: str
    args: Mapping[str, Any]
    text: str
    queue: str
    task: str
    job: str
    workflow: str
    state: BulkFilterState
    tag: str
    worker: str
    error_type: str
    idempotency_key: str
    partition_key: str
    concurrency_key: str
    finished_after: Time
    finished_before: Time
    created_after: Time
    created_before: Time
    due_after: Time
    due_before: Time


def filter_fields(keywords: BulkFilterKeywords) -> dict[str, Any]:
    """Return the fields of a `BulkFilter`. Raises TypeError for an unknown or unset keyword."""
    fields: dict[str, Any] = dict(keywords)
    for name, value in fields.items():
        if name not in BulkFilterKeywords.__annotations__:
            known = ", ".join(BulkFilterKeywords.__annotations__)
            raise TypeError(f"unknown filter {name!r}; the filters are: {known}")
        if value is None or value == {}:  # ignoring it would widen the action
            raise TypeError(f"the filter {name!r} is {value}: give a value, or leave it out")
        if name.endswith(("_after", "_before")):
            fields[name] = instant(value, name)
    return search_parameters(fields.pop("query", None), {"args": fields.pop("args", None)}) | fields
