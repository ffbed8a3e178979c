"""Writes the reference of endpoints and messages as Markdown, from the OpenAPI document."""

import json
import re
from typing import Any

from sitegen import definitions
from sitegen.markdown import table
from timeball.client import messages
from timeball.cluster.api.calls.spec import Endpoint, Reply
from timeball.cluster.api.openapi import build
from timeball.cluster.api.openapi_schemas import RENAMED
from timeball.cluster.api.routes import ENDPOINTS

Schema = dict[str, Any]

MESSAGES = "messages.md"
TITLES = {"apikeys": "API keys", "timetables": "Schedules"}
"""The titles of the pages that are not named after their OpenAPI tag."""
READ_PARAMETERS = ("min_index", "consistency")
"""Every read takes these, so the protocol page describes them once."""
BOUNDS = (
    ("minimum", "maximum", ""),
    ("minLength", "maxLength", " characters"),
    ("minItems", "maxItems", " items"),
)


class Reference:
    """All endpoints by resource, and the messages that they accept and return."""

    def __init__(self) -> None:
        self._document = build()
        self._resources: dict[str, list[Endpoint]] = {}
        for endpoint in ENDPOINTS:
            title = TITLES.get(endpoint.tag, endpoint.tag.capitalize())
            self._resources.setdefault(title, []).append(endpoint)

    def pages(self) -> dict[str, str]:
        """Return a page for each resource and one for the messages, by file name."""
        pages = {
            _file(title): "\n\n".join([f"# {title}", *map(self.describe, endpoints)])
            for title, endpoints in self._resources.items()
        }
        schemas = sorted(self._document["components"]["schemas"].items())
        sections = [_message(name, schema) for name, schema in schemas]
        return pages | {MESSAGES: "\n\n".join(["# Messages", *sections])}

    def index(self, directory: str) -> str:
        """Return a table of each resource's endpoints, which links to the pages in `directory`."""
        parts = []
        for title, endpoints in self._resources.items():
            page = f"{directory}/{_file(title)}"
            rows = [(f"[`{x.name}`]({page}#{x.id})", x.summary) for x in endpoints]
            parts += [f"## {title}", table(("request", "purpose"), rows)]
        return "\n\n".join(parts)

    def describe(self, endpoint: Endpoint) -> str:
        """Return the section about one endpoint."""
        operation = self._document["paths"][endpoint.path][endpoint.method.lower()]
        parameters = [
            (f"`{x['name']}`", x["in"], _type(x["schema"]), _default(x["schema"]), x["description"])
            for x in operation.get("parameters", ())
            if x["name"] not in READ_PARAMETERS
        ]
        replies = [_reply(status, reply) for status, reply in endpoint.replies.items()]
        problems = [f"{x.status} `{x.kind.code}`" for x in endpoint.own_problems()]
        body = "Body" if endpoint.body_required else "Optional body"
        parts = [
            f"## {endpoint.summary} {{#{endpoint.id}}}",
            f"`{endpoint.name}`",
            _escape(operation["description"]),
            f"{body}: {_link(endpoint.body.__name__)}." if endpoint.body else "",
            table(("parameter", "in", "type", "default", "meaning"), parameters),
            table(("status", "response", "headers", "meaning"), replies),
            f"[Problems](../protocol.md#problems): {', '.join(problems)}." if problems else "",
        ]
        return "\n\n".join(filter(None, parts))


def _file(title: str) -> str:
    return f"{title.lower().replace(' ', '-')}.md"


def _link(message: str) -> str:
    return f"[`{message}`]({MESSAGES}#{message.lower()})"


def _reply(status: int, reply: Reply) -> tuple[str, ...]:
    content = _link(reply.message.__name__) if reply.message else reply.media_type
    return str(status), content, ", ".join(reply.headers), reply.description


def _message(name: str, schema: Schema) -> str:
    meanings = _field_docstrings(name)
    rows = [
        (
            f"`{key}`",
            _type(field),
            "required" if key in schema["required"] else _default(field),
            _escape(meanings.get(key, "")),
        )
        for key, field in schema["properties"].items()
    ]
    fields = table(("field", "type", "default", "meaning"), rows)
    return f"## `{name}`\n\n{_escape(schema['description'])}\n\n{fields}"


def _field_docstrings(schema_name: str) -> dict[str, str]:
    """Return the docstrings of a message's fields, which its schema lacks."""
    message = next((old for old, new in RENAMED.items() if new == schema_name), schema_name)
    definition = definitions.find(messages.__name__, message)
    members = definitions.all_members(definition) if definition else {}
    return {name: member.doc for name, member in members.items()}


def _escape(text: str) -> str:
    """Escape the angle brackets outside code, which Markdown would take for HTML."""
    return re.sub(r"(`[^`]*`)|<", lambda match: match[1] or "&lt;", text)


def _type(schema: Schema) -> str:
    """Describe a schema in words, such as "integer (0 to 9) or null"."""
    if "$ref" in schema:
        return _link(schema["$ref"].rpartition("/")[2])
    if "anyOf" in schema:
        return " or ".join(map(_type, schema["anyOf"]))
    if "if" in schema:
        return f"{_type(schema['then'])} or {_type(schema['else'])}"
    if "enum" in schema:
        return " or ".join(f"`{value}`" for value in schema["enum"])
    kind = schema.get("type", "any value")
    if content := schema.get("items") or schema.get("additionalProperties"):
        kind = f"{kind} of {_type(content)}"
    for low, high, unit in BOUNDS:
        if high in schema:
            start = f"{schema[low]:,}" if low in schema else "up"
            return f"{kind} ({start} to {schema[high]:,}{unit})"
    return str(kind)


def _default(schema: Schema) -> str:
    """Return a default that is a plain value. A nested message lists its own."""
    value = schema.get("default")
    return f"`{json.dumps(value)}`" if isinstance(value, int | str) else ""
