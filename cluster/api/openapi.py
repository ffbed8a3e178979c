"""Builds the OpenAPI 3.1 document from the endpoint declarations and the message types.

The document is built once per process, and is the same on every node of a release.
"""

import functools
import inspect
from collections.abc import Iterable, Sequence
from http import HTTPStatus
from typing import Any

import msgspec

from timeball.client.errors import PROBLEM_PREFIX
from timeball.client.messages import Problem
from timeball.client.runtime.release import VERSION
from timeball.cluster.api.auth.permissions import PUBLIC, Permission
from timeball.cluster.api.calls.spec import Endpoint, ErrorReply, Reply
from timeball.cluster.api.encoding.codec import CONTENT_TYPES, PROBLEM_TYPES
from timeball.cluster.api.encoding.handler_results import IDEMPOTENT
from timeball.cluster.api.endpoints.events import EVENT_STREAM
from timeball.cluster.api.openapi_schemas import Schemas, narrowed
from timeball.cluster.api.routes import ENDPOINTS
from timeball.cluster.wire.query import Parameter

OPENAPI = "3.1.0"
_DESCRIPTION = """Timeball runs jobs, cron and durable workflows. Any node accepts any request.

Bodies are JSON or MessagePack. `Content-Type` gives the format of the request, and `Accept` that
of the response (default: the request's format, or JSON if it has no body). Unknown fields and
query parameters are rejected, and integers must be written without a fraction.

Every response with status 400 or above is a problem document (RFC 9457) with a stable `type`.
Values that a schema cannot check (cron expressions, time zones, timestamps, sizes) are rejected
with 400 or 413, naming the field. HEAD works wherever GET does; any other method gets 405 with
`Allow`. docs/reference/protocol.md has the rules that span several requests."""

_HEADERS: dict[str, dict[str, Any]] = {
    "Timeball-Role": {
        "description": "`leader` or `follower`, for a load balancer that prefers the leader.",
        "schema": {"type": "string"},
    },
    "Timeball-Applied-Index": {
        "description": "The log index that the response reflects. Usable as `min_index`.",
        "required": True,
        "schema": {"type": "integer", "format": "int64", "minimum": 0},
    },
    "ETag": {
        "description": "For `If-Match`: the version, followed after a GET by a hash of the body.",
        "required": True,
        "schema": {
            "type": "string",
            "pattern": '^"([1-9][0-9]*-)?(0|[1-9][0-9]*)([.][0-9a-f]{16})?"$',
        },
    },
    "Location": {
        "description": "The path of the created resource.",
        "required": True,
        "schema": {"type": "string", "pattern": "^/v1/(jobs/|executions/|workflows/wf-)[0-9-]+$"},
    },
    IDEMPOTENT: {
        "description": "Present if the request took effect at most once under its request id.",
        "schema": {"type": "string", "enum": ["true"]},
    },
    "Retry-After": {
        "description": "Seconds to wait before retrying.",
        "schema": {"type": "integer", "format": "int64", "minimum": 1},
    },
}
_SCHEME = "apiKey"
_WITH_RETRY = (429, 503, 507)


@functools.cache
def document() -> bytes:
    """Return the document as JSON."""
    return msgspec.json.encode(build())


def build() -> dict[str, Any]:
    """Build the document."""
    schemas = Schemas(_types())
    paths: dict[str, dict[str, Any]] = {}
    responses: dict[str, Any] = {}
    for endpoint in ENDPOINTS:
        operation = _operation(endpoint, schemas, responses)
        paths.setdefault(endpoint.path, {})[endpoint.method.lower()] = operation
    return {
        "openapi": OPENAPI,
        "info": {
            "title": "Timeball",
            "version": VERSION,
            "description": _DESCRIPTION,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/"}],
        "tags": [{"name": tag} for tag in dict.fromkeys(each.tag for each in ENDPOINTS)],
        "paths": paths,
        "components": {
            "schemas": schemas.components,
            "responses": dict(sorted(responses.items())),
            "headers": _HEADERS,
            "securitySchemes": {
                _SCHEME: {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "An API key. Required only if the cluster enables `[auth]`.",
                }
            },
        },
    }


def _types() -> list[Any]:
    found: list[Any] = [Problem]
    for endpoint in ENDPOINTS:
        found += [parameter.kind for parameter in endpoint.all_parameters()]
        found += [reply.message for reply in endpoint.replies.values() if reply.message]
        found += [endpoint.body] if endpoint.body else []
    return list(dict.fromkeys(found))


def _operation(endpoint: Endpoint, schemas: Schemas, responses: dict[str, Any]) -> dict[str, Any]:
    access, security = _security(endpoint.permission)
    described: dict[str, Any] = {
        "tags": [endpoint.tag],
        "operationId": endpoint.id,
        "summary": endpoint.summary,
        "description": f"{inspect.cleandoc(endpoint.description).strip()}\n\n{access}".lstrip(),
        "security": security,
    }
    if parameters := endpoint.all_parameters():
        described["parameters"] = [_parameter(each, schemas) for each in parameters]
    if endpoint.body is not None:
        schema = schemas.of(endpoint.body)
        described["requestBody"] = {
            "required": endpoint.body_required,
            "content": {media: {"schema": schema} for media in CONTENT_TYPES.values()},
        }
    described["responses"] = {
        **{
            str(status): _reply(reply, schemas, idempotent=endpoint.idempotent)
            for status, reply in endpoint.replies.items()
        },
        **_problems(endpoint.all_problems(), schemas, responses),
    }
    return described


def _security(permission: Permission) -> tuple[str, list[dict[str, list[str]]]]:
    """Return a permission in words, and its alternatives: each role, and no key at all."""
    if permission is PUBLIC:
        return "Needs no API key.", []
    queues = " that is not limited to queues" if permission.cluster_wide else ""
    roles = " or ".join(f"`{role}`" for role in permission.roles)
    text = f"With `[auth]` enabled, needs an API key{queues} with the role {roles}."
    schemes: list[dict[str, list[str]]] = [{_SCHEME: [role]} for role in permission.roles]
    # The empty requirement makes the key optional, as it is in a cluster without `[auth]`.
    return text, [*schemes, {}]


def _parameter(parameter: Parameter, schemas: Schemas) -> dict[str, Any]:
    schema = schemas.of_parameter(parameter.kind)
    if parameter.default is not None:
        schema["default"] = parameter.default
    return {
        "name": parameter.name,
        "in": parameter.location,
        "required": parameter.required or parameter.location == "path",
        "description": parameter.description,
        "schema": schema,
    }


def _reply(reply: Reply, schemas: Schemas, *, idempotent: bool) -> dict[str, Any]:
    names = ("Timeball-Applied-Index", *reply.headers, *([IDEMPOTENT] if idempotent else []))
    if reply.media_type == EVENT_STREAM:
        frame = _frame(schemas.of(reply.message) if reply.message else None)
        content = {EVENT_STREAM: {"schema": frame}}
    elif reply.message is None:
        kind = "object" if reply.media_type == CONTENT_TYPES["json"] else "string"
        content = {reply.media_type: {"schema": {"type": kind}}}
        names = reply.headers
    else:
        content = {media: {"schema": schemas.of(reply.message)} for media in CONTENT_TYPES.values()}
    headers = {"headers": _headers(*names)} if names else {}
    # An empty media type declares a response without a body.
    body = {} if "" in content else {"content": content}
    return {"description": reply.description, **headers, **body}


def _frame(schema: dict[str, Any] | None) -> dict[str, Any]:
    """Describe one frame of a stream. A frame without data only reports the current position."""
    content = {"contentMediaType": "application/json", "contentSchema": schema} if schema else {}
    data = {"type": "string", **content}
    return {"type": "object", "properties": {"id": {"type": "string"}, "data": data}}


def _problems(
    problems: Iterable[ErrorReply], schemas: Schemas, responses: dict[str, Any]
) -> dict[str, Any]:
    """Return references by status, adding each distinct error response to `responses` once."""
    # OpenAPI allows one response for each status, so the problems that share one are merged.
    by_status: dict[int, list[str]] = {}
    for problem in problems:
        by_status.setdefault(problem.status, []).append(problem.kind.code)
    references: dict[str, Any] = {}
    for status, codes in by_status.items():
        name = f"{status}_{'_'.join(codes)}"
        responses[name] = _problem(status, codes, schemas)
        references[str(status)] = {"$ref": f"#/components/responses/{name}"}
    return references


def _problem(status: int, codes: Sequence[str], schemas: Schemas) -> dict[str, Any]:
    retry = ("Retry-After",) if status in _WITH_RETRY else ()
    types = [PROBLEM_PREFIX + code for code in codes]
    # Generated clients thereby keep one class `Problem` for all errors.
    schema = narrowed(schemas.of(Problem), {"type": {"enum": types}, "status": {"const": status}})
    return {
        "description": f"{HTTPStatus(status).phrase}: {', '.join(f'`{code}`' for code in codes)}.",
        "headers": _headers("Timeball-Applied-Index", *retry),
        "content": {media: {"schema": schema} for media in PROBLEM_TYPES.values()},
    }


def _headers(*names: str) -> dict[str, Any]:
    return {name: {"$ref": f"#/components/headers/{name}"} for name in names}
