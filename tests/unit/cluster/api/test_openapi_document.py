"""The endpoint declarations agree with the handlers, the OpenAPI document and the reference."""

import json
import re
import typing
from typing import Any

import jsonschema_rs
import pytest
from click.testing import CliRunner

from support.documents import PROTOCOL
from support.fixtures import call_handler
from timeball.client.cli.app import main
from timeball.client.errors import InvalidRequest, MethodNotAllowed
from timeball.cluster.api.calls.spec import PATHS, Endpoint
from timeball.cluster.api.openapi import build, document
from timeball.cluster.api.routes import ENDPOINTS
from timeball.cluster.http.messages import Request
from timeball.cluster.wire.query import parse_query

DESCRIBED = {endpoint.name: endpoint for endpoint in ENDPOINTS}


def request_for(endpoint: Endpoint, **given: Any) -> Request:
    return Request(endpoint.method, re.sub(r"{\w+}", "1", endpoint.path), **given)


def query_names(endpoint: Endpoint) -> list[str]:
    return [each.name for each in endpoint.all_parameters() if each.location == "query"]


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


def objects_in(part: Any) -> list[dict[str, Any]]:
    if isinstance(part, dict):
        return [part, *objects_in(list(part.values()))]
    return [x for inner in part for x in objects_in(inner)] if isinstance(part, list) else []


DOCUMENT = json.loads(document())
OBJECTS = objects_in(DOCUMENT)


def admits(schema: dict[str, Any], value: Any) -> bool:
    return jsonschema_rs.is_valid({**schema, "components": DOCUMENT["components"]}, value)


def test_every_number_has_64_bits_in_a_generated_client() -> None:
    for kind, expected in (("integer", "int64"), ("number", "double")):
        assert {x.get("format") for x in OBJECTS if x.get("type") == kind} == {expected}


def test_no_schema_has_a_form_that_breaks_a_generator() -> None:
    composite = [x for x in OBJECTS if isinstance(x.get("default"), dict | list)]
    assert {x.get("type") for x in composite} <= {"array", "object"}
    assert [x for x in OBJECTS if x.get("items") is False] == []
    assert [x for x in OBJECTS if "$ref" in x and x.keys() & {"properties", "allOf"}] == []
    assert [x for x in OBJECTS if "in" in x and "anyOf" in x["schema"]] == []
    imported = {reference.rpartition("/")[2] for reference in references(DOCUMENT)}
    assert imported & set(typing.__all__) == set()


def test_every_default_is_valid_because_generated_clients_send_it() -> None:
    with_default = [x for x in OBJECTS if "default" in x and "$ref" not in x]
    distinct = {json.dumps(x): x for x in with_default}.values()
    assert [x for x in distinct if not admits(x, x["default"])] == []


def test_an_error_response_admits_only_its_own_status_and_problem_types() -> None:
    response = DOCUMENT["components"]["responses"]["404_not-found"]
    schema = response["content"]["application/problem+json"]["schema"]
    problem = {"type": "urn:timeball:problem:not-found", "title": "Not found", "status": 404}
    assert admits(schema, problem)
    assert not admits(schema, problem | {"status": 409})
    assert not admits(schema, problem | {"type": "urn:timeball:problem:conflict"})
    assert not admits(schema, problem | {"title": 1})


def test_a_time_in_a_query_is_a_string_or_epoch_milliseconds() -> None:
    parameters = DOCUMENT["paths"]["/v1/jobs"]["get"]["parameters"]
    (schema,) = [x["schema"] for x in parameters if x["name"] == "created_after"]
    values = ("2030-01-01T09:00:00Z", 1_893_488_400_000, -1, True, "9" * 65)
    assert [admits(schema, value) for value in values] == [True, True, False, False, False]


def test_openapi_command_prints_the_document_that_a_node_serves() -> None:
    printed = CliRunner().invoke(main, ["openapi"])
    assert printed.exit_code == 0
    assert json.loads(printed.output) == json.loads(document())
