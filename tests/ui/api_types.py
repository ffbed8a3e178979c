"""Prints the API's messages and enumerations as the types against which `tsc` checks the web UI."""

import json
from typing import Literal, get_args, get_origin

from timeball.client import messages
from timeball.cluster.api.openapi import build

SCALARS = {"string": "string", "integer": "number", "number": "number", "boolean": "boolean"}


def type_of(schema: dict) -> str:
    if "$ref" in schema:
        return schema["$ref"].rpartition("/")[2]
    if "enum" in schema:
        return " | ".join(map(json.dumps, schema["enum"]))
    if options := schema.get("anyOf") or schema.get("oneOf"):
        return " | ".join(map(type_of, options))
    kind = schema.get("type")
    if kind == "array":
        return f"({type_of(schema.get('items') or {})})[]"
    if "properties" in schema:
        required = schema.get("required", ())
        fields = (
            f"{json.dumps(name)}{'' if name in required else '?'}: {type_of(field)};"
            for name, field in schema["properties"].items()
        )
        return "{ " + " ".join(fields) + " }"
    if kind == "object":
        return f"Record<string, {type_of(schema.get('additionalProperties') or {})}>"
    return "null" if kind == "null" else SCALARS.get(kind, "unknown")


if __name__ == "__main__":
    print("declare namespace Api {")
    for name, schema in build()["components"]["schemas"].items():
        print(f"  type {name} = {type_of(schema)};")
    for name, value in vars(messages).items():
        if get_origin(value) is Literal:
            values = json.dumps(get_args(value))
            print(f"  type {name}Values = {values};")
            print(f"  type {name} = {name}Values[number];")
    print("}")
