"""Describes the command line, the HTTP API, the metrics, the configuration and stored records."""

import dataclasses
import enum
import importlib
import json
import pkgutil
import typing
from collections.abc import Iterable, Iterator

import click
import msgspec
from prometheus_client.parser import text_string_to_metric_families

import timeball.cluster
from compatibility.facts import Interface, unique
from timeball.client.cli.app import main
from timeball.cluster.api import openapi
from timeball.cluster.api.openapi_schemas import RENAMED
from timeball.cluster.config.schema import ConfigFile
from timeball.cluster.state.machine import StateMachine


def command_line() -> Interface:
    return dict(_commands("timeball", main))


def _commands(path: str, command: click.Command) -> Iterator[tuple[str, list[str]]]:
    if command.hidden:
        return
    facts = []
    arguments = [one for one in command.params if isinstance(one, click.Argument)]
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            if parameter.hidden:
                continue
            names = [*parameter.opts, *parameter.secondary_opts]
            facts += [f"{'flag' if parameter.is_flag else 'option'} {name}" for name in names]
        else:
            names = [f"argument {arguments.index(parameter)}"]
            facts += names
        if parameter.multiple or parameter.nargs == -1:
            facts.append(f"{names[0]} repeats")
        if parameter.envvar:
            facts.append(f"{names[0]} from ${parameter.envvar}")
        facts += [f"{names[0]} accepts {one}" for one in getattr(parameter.type, "choices", ())]
        if parameter.required:
            facts.append(f"requires {names[0]}")
    yield path, facts
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from _commands(f"{path} {name}", command.get_command(context, name))


def http_api() -> Interface:
    """Routes and message fields, from the OpenAPI document."""
    text = openapi.document().decode()
    for message, name in RENAMED.items():  # the name of a schema is not on the wire
        text = text.replace(f'{name}"', f'{message}"')
    document = json.loads(text)
    schemas = document["components"]["schemas"]
    interface: Interface = {}
    requests, responses = [], list(document["components"]["responses"].values())
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            interface[f"{method.upper()} {path}"] = unique(_route_facts(operation))
            requests.append(operation.get("requestBody"))
            responses.append(operation["responses"])
    sent, received = _reachable(requests, schemas), _reachable(responses, schemas)
    for name, schema in schemas.items():
        fields, required = schema.get("properties", {}), schema.get("required", [])
        # A new required field in a response would break a new client against an old server.
        facts = interface[name] = [f"requires {field}" for field in required]
        if name in received:
            facts += [f"always has {field}" for field in required]
            if schema.get("additionalProperties") is False:  # clients reject unknown fields
                facts += [f"returns {field}" for field in fields]
        verbs = ["accepts"] * (name in sent) + ["returns"] * (name in received)
        for field, kind in fields.items():
            interface[f"{name}.{field}"] = unique(
                f"{verb} {one}" for verb in verbs for one in _types(kind)
            )
    interface["problem types"] = sorted(
        {
            kind
            for response in document["components"]["responses"].values()
            for content in response["content"].values()
            for kind in content["schema"]["dependentSchemas"]["type"]["properties"]["type"]["enum"]
        }
    )
    return interface


def _route_facts(operation: dict) -> Iterator[str]:
    for parameter in operation.get("parameters", ()):
        name = f"{parameter['in']} {parameter['name']}"
        yield from (f"{name} accepts {kind}" for kind in _types(parameter["schema"]))
        if parameter["required"]:
            yield f"requires {name}"
    body = operation.get("requestBody", {})
    if body.get("required"):
        yield "requires a body"
    for media_type, content in body.get("content", {}).items():
        yield from (f"accepts {kind} as {media_type}" for kind in _types(content["schema"]))
    for status, response in operation["responses"].items():
        yield from (f"{status} has header {name}" for name in response.get("headers", ()))
        for media_type, content in response.get("content", {}).items():
            yield from (f"{status} is {kind} as {media_type}" for kind in _types(content["schema"]))


def _types(schema: dict) -> Iterator[str]:
    """The alternatives that a JSON schema allows: types, names of schemas, and constants."""
    if "$ref" in schema:
        yield schema["$ref"].rpartition("/")[2]
    elif "anyOf" in schema:
        for alternative in schema["anyOf"]:
            yield from _types(alternative)
    elif "if" in schema:
        yield from (*_types(schema["then"]), *_types(schema["else"]))
    elif "enum" in schema:
        yield from map(repr, schema["enum"])
    elif isinstance(schema.get("items"), dict):
        yield from (f"array of {kind}" for kind in _types(schema["items"]))
    else:
        yield schema.get("type", "anything")


def _reachable(roots: list, schemas: dict) -> set[str]:
    """The names of the schemas that `roots` refer to, directly or not."""
    found, pending = set(), list(roots)
    while pending:
        node = pending.pop()
        if isinstance(node, dict | list):
            pending += node.values() if isinstance(node, dict) else node
        elif isinstance(node, str) and node.startswith("#/components/schemas/"):
            name = node.rpartition("/")[2]
            if name not in found:
                found.add(name)
                pending.append(schemas[name])
    return found


def metrics(scrapes: Iterable[str]) -> Interface:
    """Metric names, types and label names, from the `/metrics` responses of all nodes."""
    found: dict[str, set[str]] = {}
    for scrape in scrapes:
        for family in text_string_to_metric_families(scrape):
            if family.type == "gauge" and family.name.endswith("_created"):
                continue  # prometheus_client adds these timestamps to its own counters
            labels = {f"label {name}" for sample in family.samples for name in sample.labels}
            found.setdefault(family.name, set()).update({family.type, *labels})
    return {name: sorted(found[name]) for name in sorted(found)}


def configuration() -> Interface:
    return dict(_tables("file", ConfigFile))


def _tables(path: str, table: type) -> Iterator[tuple[str, list[str]]]:
    fields = msgspec.structs.fields(table)
    keys = [f"key {field.encode_name}" for field in fields]
    yield path, keys + [f"requires {field.encode_name}" for field in fields if field.required]
    for field in fields:
        for inner in _classes(field.type, msgspec.Struct):
            yield from _tables(f"{path}.{field.encode_name}", inner)


def stored_records() -> Interface:
    """Tags and field positions of everything that is written to disk or sent between nodes."""
    for module in pkgutil.walk_packages(timeball.cluster.__path__, "timeball.cluster."):
        importlib.import_module(module.name)
    counters = dataclasses.fields(StateMachine().counters)
    interface = {"state.Counters": [f"position {at}: {f.name}" for at, f in enumerate(counters)]}
    for record in _subclasses(msgspec.Struct):
        config = record.__struct_config__
        if not (config.array_like and record.__module__.startswith("timeball.cluster.")):
            continue
        fields = msgspec.structs.fields(record)
        interface[f"{record.__module__.split('.')[2]}.{record.__name__}"] = [
            f"tag {config.tag}",
            *(f"position {at}: {field.name}" for at, field in enumerate(fields)),
            *(f"requires {field.name}" for field in fields if field.required),
        ]
        for field in fields:
            for kind in _classes(field.type, enum.Enum):
                interface[f"enum {kind.__name__}"] = [f"{one.name} = {one.value}" for one in kind]
    return dict(sorted(interface.items()))


def _subclasses(base: type) -> Iterator[type]:
    for subclass in base.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)


def _classes(annotation, base: type) -> Iterator[type]:
    """The subclasses of `base` that occur in a type annotation."""
    if typing.get_origin(annotation) is not None:
        for argument in typing.get_args(annotation):
            yield from _classes(argument, base)
    elif isinstance(annotation, type) and issubclass(annotation, base):
        yield annotation


STATIC = {"cli": command_line, "http": http_api, "config": configuration}
"""The parts of the interface that need no running cluster, by the name of their file."""
