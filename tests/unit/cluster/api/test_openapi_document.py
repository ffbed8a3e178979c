"""The endpoint declarations agree with the handlers, the OpenAPI document and the reference."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest
from click.testing import CliRunner

from support.documents import PROTOCOL
from support.fixtures import call_handler
from timeball.client.cli.app import main
from timeball.client.errors import InvalidRequest, MethodNotAllowed
from timeball.cluster.api.openapi import build, document
from timeball.cluster.api.parameters import PATHS, all_parameters
from timeball.cluster.api.query import parse_query
from timeball.cluster.api.routes import ENDPOINTS
from timeball.cluster.api.spec import Endpoint
from timeball.cluster.http.messages import Request

DESCRIBED = {endpoint.name: endpoint for endpoint in ENDPOINTS}


def request_for(endpoint: Endpoint, **given: Any) -> Request:
    return Request(endpoint.method, re.sub(r"{\w+}", "1", endpoint.path), **given)


def query_names(endpoint: Endpoint) -> list[str]:
    return [each.name for each in all_parameters(endpoint) if each.location == "query"]


@pytest.mark.parametrize("name", [name for name in DESCRIBED if not DESCRIBED[name].ignores_query])
async def test_an_undeclared_query_parameter_is_rejected(name: str, services_with: Any) -> None:
    endpoint = DESCRIBED[name]
    with pytest.raises(InvalidRequest) as caught:
        await call_handler(services_with(), request_for(endpoint, query="surprise=1"))
    accepted = caught.value.errors[0].detail.partition("accepts: ")[2]
    assert accepted == (", ".join(sorted(query_names(endpoint))) or "none")


def test_read_endpoints_accept_all_their_declared_parameters_together() -> None:
    for known in [query_names(endpoint) for endpoint in ENDPOINTS if endpoint.kind == "read"]:
        assert parse_query("&".join(f"{each}=1" for each in known), known).keys() == set(known)


@pytest.mark.parametrize("name", [name for name in DESCRIBED if DESCRIBED[name].body])
async def test_every_handler_decodes_its_declared_body(name: str, services_with: Any) -> None:
    request = request_for(DESCRIBED[name], body=b'{"surprise": 1}', body_format="json")
    with pytest.raises(InvalidRequest, match="surprise"):
        await call_handler(services_with(congested=lambda: False), request)


# --- the protocol reference ------------------------------------------------------------------


def sections() -> dict[str, str]:
    """The text under each heading that names requests, by request."""
    found: dict[str, str] = {}
    for part in re.split(r"^#{2,3} ", PROTOCOL, flags=re.MULTILINE)[1:]:
        heading, _, text = part.partition("\n")
        for name in re.findall(r"`([A-Z]+ /[^`]*)`", heading):
            found[name] = text
    return found


def replies(cell: str) -> set[tuple[int, str]]:
    """The statuses that the first cell of a row names, each with its message or problem."""
    return {(int(status), what) for status, what in re.findall(r"(\d{3}) `([\w-]+)`", cell)}


def declared(operation: Endpoint) -> set[tuple[int, str]]:
    good = {
        (status, reply.message.__name__)
        for status, reply in operation.replies.items()
        if reply.message
    }
    return good | {(refusal.status, refusal.kind.code) for refusal in operation.problems}


def test_protocol_reference_lists_the_declared_responses() -> None:
    wrong = {}
    for name, text in sections().items():
        rows = re.findall(r"^\| (\d{3}[^|]*) \|", text, re.MULTILINE)
        written = {reply for row in rows for reply in replies(row)}
        general = {(one.status, one.kind.code) for one in DESCRIBED[name].all_problems()}
        expected = declared(DESCRIBED[name])
        if difference := (expected - written) | (written - expected - general):
            wrong[name] = difference
    assert wrong == {}


def test_protocol_reference_lists_the_declared_parameters() -> None:
    missing = []
    for name, text in sections().items():
        operation = DESCRIBED[name]
        words = [f"`{parameter.name}" for parameter in operation.parameters]
        words += [f"`{operation.body.__name__}`"] if operation.body else []
        missing += [f"{name}: {word}" for word in words if word not in text]
    assert missing == []


def row_matches(name: str) -> bool:
    """Whether the table row of an endpoint that has no section agrees with its declaration."""
    (row,) = [row for row in PROTOCOL.splitlines() if row.startswith("|") and f"`{name}`" in row]
    operation = DESCRIBED[name]
    if name.startswith("POST /v1/executions/"):
        statuses = {int(status) for status in re.findall(r"\b(\d{3})\b", row)}
        single = DESCRIBED[name.replace("executions/", "executions/{execution_id}/")]
        return f"`{operation.body.__name__}`" in row and statuses == dict(declared(single)).keys()
    has_statuses = all(f" {status}" in row for status in operation.replies)
    return has_statuses and declared(operation) <= replies(row)


def test_protocol_reference_table_rows_match_the_endpoint_declarations() -> None:
    """A report on one execution shares the row of its batch."""
    names = sorted(DESCRIBED.keys() - sections().keys())
    with_own_row = [name for name in names if not name.startswith("POST /v1/executions/{")]
    assert [name for name in with_own_row if not row_matches(name)] == []


def test_protocol_reference_lists_every_problem_with_its_declared_statuses() -> None:
    rows = re.findall(r"^\| `([a-z-]+)` \| ([0-9, ]+) \|", PROTOCOL, re.MULTILINE)
    listed = {(code, int(status)) for code, declared in rows for status in declared.split(",")}
    described = {
        (refusal.kind.code, refusal.status)
        for operation in DESCRIBED.values()
        for refusal in operation.all_problems()
    }
    assert listed == described | {(MethodNotAllowed.code, 405)}  # it belongs to no operation


# --- the document itself -----------------------------------------------------------------------


def references(part: Any) -> set[str]:
    if isinstance(part, dict):
        own = {part["$ref"]} if isinstance(part.get("$ref"), str) else set()
        return own.union(*(references(inner) for inner in part.values()))
    return set().union(*map(references, part)) if isinstance(part, list) else set()


def test_openapi_references_resolve_and_every_component_is_used() -> None:
    found = build()
    components = {
        f"#/components/{kind}/{name}"
        for kind, members in found["components"].items()
        for name in members
        if kind != "securitySchemes"  # referred to by name
    }
    assert references(found) == components


def test_openapi_operations_have_unique_ids_and_declare_their_path_parameters() -> None:
    names = [operation.id for operation in DESCRIBED.values()]
    assert len(set(names)) == len(names)
    assert {part for name in DESCRIBED for part in re.findall(r"{(\w+)}", name)} == PATHS.keys()


def test_openapi_patterns_use_json_schema_regex_syntax() -> None:
    assert rb"\\A" not in document()
    assert rb"\\Z" not in document()
    assert b'"pattern":"^[A-Za-z0-9][A-Za-z0-9_.-]{0,63}$"' in document()


def test_openapi_command_prints_the_document_that_a_node_serves() -> None:
    printed = CliRunner().invoke(main, ["openapi"])
    assert printed.exit_code == 0
    assert json.loads(printed.output) == json.loads(document())
