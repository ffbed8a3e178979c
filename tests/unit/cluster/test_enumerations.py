"""Each enumeration is declared once, and a table that is keyed by one is complete.

Consensus, the state machine and dispatch may not import the API's types, so their copies are
compared here. `tsc` checks the tables of the web UI.
"""

import ast
import enum
import importlib
import re
from collections import defaultdict
from pathlib import Path
from typing import Literal, get_args, get_origin, get_type_hints

import pytest

from timeball.client import messages
from timeball.cluster.api.endpoints import bulk as bulk_api
from timeball.cluster.api.views.jobs import JOB_STATES
from timeball.cluster.api.views.workflows import WORKFLOW_STATES
from timeball.cluster.dispatch.claims.queue_limits import HELD_BACK_BY
from timeball.cluster.dispatch.interfaces import Heartbeat
from timeball.cluster.raft import interface
from timeball.cluster.state.features.bulk import obstacles
from timeball.cluster.state.model import dead_reasons
from timeball.cluster.state.schema import (
    api_keys,
    bulk,
    definitions,
    notifications,
    operations,
    settings,
)
from timeball.cluster.wire.ids import EXECUTION_STATES

ROOT = Path(__file__).resolve().parents[3]
WITHOUT_API_TYPES = ("cluster/raft/", "cluster/state/", "cluster/dispatch/")
PARTIAL_TABLES = {
    "cluster/api/endpoints/durable/checkpoints.py:_VERDICTS",
    "cluster/api/endpoints/dead_letters.py:_PURGED",
    "cluster/api/endpoints/dead_letters.py:_REPLAYED",
    "cluster/api/endpoints/job_updates.py:_CANCEL_STATUSES",
    "cluster/api/endpoints/reports.py:_VERDICTS",
    "cluster/api/endpoints/triggers.py:_STATUSES",
    "cluster/api/parsing/job_changes.py:CHANGE_STATUSES",
    "cluster/api/views/durable.py:_WAIT_KINDS",
    "cluster/api/views/timetable_history.py:_REQUESTED",
    "cluster/state/indexes/workflows.py:_ENDED_AS",
}
"""Their other values cannot occur there, become errors before the lookup, or share a default."""


def sources(pattern):
    """Yield the path and the syntax nodes of each module whose text has the pattern."""
    for path in [*ROOT.glob("client/**/*.py"), *ROOT.glob("cluster/**/*.py")]:
        if re.search(pattern, text := path.read_text("utf-8")):
            yield path.relative_to(ROOT).as_posix(), ast.walk(ast.parse(text))


def is_subscript_of(node, name):
    return isinstance(node, ast.Subscript) and getattr(node.value, "id", "") == name


def values_of(kind):
    """Return the values of an enumeration; None for another type."""
    if isinstance(kind, enum.EnumMeta):
        return set(kind)
    return set(get_args(kind)) if get_origin(kind) is Literal else None


@pytest.mark.slow
def test_no_enumeration_is_declared_twice():
    places = defaultdict(list)
    for path, nodes in sources(r"Literal\["):
        for node in nodes:
            if is_subscript_of(node, "Literal") and len(getattr(node.slice, "elts", ())) > 2:
                values = frozenset(map(ast.unparse, node.slice.elts))
                places[values, path.startswith(WITHOUT_API_TYPES)].append(f"{path}:{node.lineno}")
    assert [found for found in places.values() if len(found) > 1] == []


@pytest.mark.slow
def test_a_table_that_is_keyed_by_an_enumeration_has_all_its_values():
    missing, checked = {}, 0
    for path, nodes in sources(r"dict\[[\w.]*[A-Z].*= \{"):
        module = "timeball." + path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        for node in nodes:
            table = node.value if isinstance(node, ast.AnnAssign) else None
            if not (isinstance(table, ast.Dict) and table.keys and all(table.keys)):
                continue
            kind = next((n for n in ast.walk(node.annotation) if is_subscript_of(n, "dict")), None)
            names = vars(importlib.import_module(module))
            if kind and (values := values_of(eval(ast.unparse(kind.slice.elts[0]), names))):
                checked += 1
                if absent := values - {eval(ast.unparse(key), names) for key in table.keys}:
                    missing[f"{path}:{ast.unparse(node.target)}"] = absent
    assert checked > 10
    assert {name: missing[name] for name in missing.keys() - PARTIAL_TABLES} == {}


@pytest.mark.parametrize(
    ("declared", "copy"),
    [
        (messages.ApiKeyRole, api_keys.ROLES),
        (messages.BackoffName, definitions.BACKOFFS),
        (messages.BulkFilterState, set().union(*bulk_api._STATES.values())),
        # The first is `cancel` with `force`, and the second is the leader's own.
        (messages.BulkKind, {*bulk.KINDS, *bulk.OF_PARKED} - {bulk.FORCE_CANCEL, bulk.WAKE_PARKED}),
        (messages.BulkKind, bulk_api._STATES),
        (messages.BulkState, bulk.STATES),
        (messages.CatchUp, definitions.CATCH_UP_RULES),
        (messages.ConditionKind, notifications.COUNTED + notifications.OBSERVED),
        (messages.DeadReason, (dead_reasons.ATTEMPTS_EXHAUSTED, *dead_reasons.REASONS)),
        (messages.DiskState, get_args(interface.DiskState)),
        (messages.ExecutionFilterState, EXECUTION_STATES),
        (
            get_type_hints(messages.Heartbeat)["verdict"],
            get_args(get_type_hints(Heartbeat)["verdict"]),
        ),
        (messages.HeldBackBy, HELD_BACK_BY),
        (messages.Instruction, operations.INSTRUCTIONS),
        (messages.JobStateName, JOB_STATES),
        (messages.NodeRole, get_args(interface.Role)),
        (messages.Overlap, definitions.OVERLAPS),
        (messages.QueueState, settings.QUEUE_STATES),
        (messages.Standing, get_args(interface.MemberStatus)),
        (messages.WorkflowState, WORKFLOW_STATES),
    ],
)
def test_the_server_has_the_same_values_as_the_api(declared, copy):
    assert set(copy) == values_of(declared)


def test_every_reason_to_leave_an_execution_alone_is_explained():
    reasons = {value for name, value in vars(obstacles).items() if name.isupper()}
    reasons = {one for one in reasons if isinstance(one, str)} - {*bulk.KINDS, *bulk.OF_PARKED}
    assert reasons == bulk_api._EXPLANATIONS.keys()
