"""Reads every node's history once all work has ended, and compares it with what was submitted.

A round is too short for the archive's retention to remove anything, so nothing may be missing.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from timeball.bench.durable import faults, shop
from timeball.bench.harness import numbered_jobs
from timeball.bench.verify.checkers import Finding
from timeball.bench.verify.run import grouped
from timeball.client import Client, NotFound
from timeball.client.messages import FoundExecution
from timeball.client.messages.notifications import NOTIFICATION_QUEUE

COMPLETE_S = 60.0
"""How long a node may take to fetch the history that it has missed."""
READERS = 8
_SEARCHED_ITEMS = 20


class Expected:
    """What the load has been promised, and the violations so far."""

    def __init__(self) -> None:
        self.items: dict[str, tuple[str, str | None]] = {}
        """The rule of each item, and the state of its only execution; None if it has none."""
        self.orders: dict[int, str] = {}
        self.history: dict[int, str] = {}
        """Like `orders`, execution ids by number."""
        self.hoarded: list[str] = []
        """Executions that are too large to scan, and are read by id."""
        self.findings: dict[str, Finding] = {}

    def finding(self, rule: str) -> Finding:
        """Return what is known of a rule so far."""
        return self.findings.setdefault(rule, Finding(rule))


async def search(node: Client, **filters: Any) -> tuple[list[FoundExecution], str]:
    """Return all that matches, and the state of the history unless every page was complete."""
    found: list[FoundExecution] = []
    cursor = None
    history = "complete"
    while True:
        page = await node.search_page(
            cursor=cursor, limit=500, consistency="strong", **{"state": "any", **filters}
        )
        found += page.executions
        # A history may become complete between two pages, and the earlier page may still lack rows.
        history = history if page.history.state == "complete" else page.history.state
        if (cursor := page.cursor) is None:
            return found, history


async def scan_node(
    name: str, node: Client, queues: Sequence[str], expected: Expected, since_ms: int
) -> list[FoundExecution]:
    """Check that a node can read and search its history, and return that of `queues`."""
    finding = expected.finding("readable")
    report = await numbered_jobs.check_node(node, expected.history, since_ms, COMPLETE_S)
    finding.examined += len(expected.history)
    if report.history != "complete":
        finding.violated(name, f"its history is {report.history} after {COMPLETE_S:g} s")
    for wrong in report.wrong:
        finding.violated(name, wrong)
    # The readers share this iterator, so each execution is read once.
    rest = iter(expected.hoarded)
    await asyncio.gather(*(_read_each(name, node, rest, finding) for _ in range(READERS)))
    scan = [one for queue in queues for one in (await search(node, queue=queue))[0]]
    for filters, matches in _searches(scan):
        found = {one.execution_id for one in (await search(node, **filters))[0]}
        expected.finding("search").examined += 1
        if differing := found ^ {one.execution_id for one in scan if matches(one)}:
            detail = f"{filters} and a scan differ in {len(differing)}, such as {min(differing)}"
            expected.finding("search").violated(name, detail)
    return scan


async def _read_each(
    name: str, node: Client, execution_ids: Iterator[str], finding: Finding
) -> None:
    for execution_id in finding.examine(execution_ids):
        try:
            if (state := (await node.execution(execution_id)).state) != "succeeded":
                finding.violated(name, f"{execution_id} is {state}")
        except NotFound:
            finding.violated(name, f"{execution_id} is not found")


def _searches(
    scan: Sequence[FoundExecution],
) -> Iterator[tuple[dict[str, Any], Callable[[FoundExecution], bool]]]:
    """Yield the filters of a search, and the same as a predicate."""
    yield {"task": shop.ship.name}, lambda one: one.task == shop.ship.name
    yield {"args": {"label": "flaky"}}, lambda one: _arguments(one).get("label") == "flaky"
    # The word is in the error with which `feature_worker` fails the numbered jobs.
    yield {"text": "fiftieth"}, lambda one: one.queue == numbered_jobs.QUEUE and one.state == "dead"
    items = [item for one in scan if (item := _arguments(one).get("item"))]
    for item in items[:: len(items) // _SEARCHED_ITEMS + 1]:
        yield {"args": {"item": item}}, _has_item(item)


def _has_item(item: str) -> Callable[[FoundExecution], bool]:
    return lambda one: _arguments(one).get("item") == item


def _arguments(execution: FoundExecution) -> dict[str, Any]:
    # A task's payload is an envelope with `args`. A plain job's payload is the arguments itself.
    arguments: dict[str, Any] = execution.payload.get("args", execution.payload)
    return arguments


def compare_scans(scans: dict[str, list[FoundExecution]], expected: Expected) -> None:
    """Each node has every execution that any node has, once and with the same outcome."""
    finding = expected.finding("readable")
    outcomes = {one.execution_id: (one.state, one.result) for s in scans.values() for one in s}
    for name, scan in scans.items():
        # `grouped` gives an empty list for a missing key, so a missing execution differs too.
        own = grouped(scan, lambda one: one.execution_id)
        for execution_id, outcome in finding.examine(outcomes.items()):
            if (found := [(one.state, one.result) for one in own[execution_id]]) != [outcome]:
                finding.violated(name, f"{execution_id} is {found}, not {outcome}")


def check_outcomes(
    scan: Sequence[FoundExecution],
    events: Sequence[shop.Event],
    unreported: int,
    expected: Expected,
) -> None:
    """Check the items and the orders, and that every dead letter was notified once."""
    # An item that must not exist, such as a refused or rolled back one, gets an empty list here.
    executions = grouped(scan, lambda one: _arguments(one).get("item"))
    for item, (rule, state) in expected.items.items():
        finding = expected.finding(rule)
        wanted = [state] if state else []
        finding.examined += 1
        if (states := [one.state for one in executions[item]]) != wanted:
            finding.violated(item, f"its executions are {states}, not {wanted}")

    finding = expected.finding("durable")
    results = {one.execution_id: one.result for one in scan}
    for order, execution_id in finding.examine(expected.orders.items()):
        own = [event for event in events if event.order == order]
        for violation in faults.order_violations(order, str(results.get(execution_id)), own):
            finding.violated(execution_id, violation)

    finding = expected.finding("notifications")
    finding.examined = dead = sum(
        one.queue == numbered_jobs.QUEUE and one.state == "dead" for one in scan
    )
    sent = [_arguments(one)["notification"] for one in scan if one.queue == NOTIFICATION_QUEUE]
    notified = sum(one.get("count", 0) for one in sent)
    # A rule groups its events, and the last ones may still have waited when it was deleted.
    if not notified <= dead <= notified + unreported:
        finding.violated("rule", f"{dead} jobs died: {notified} notified, {unreported} unreported")
