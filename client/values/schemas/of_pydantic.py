"""The schemas of the types that Pydantic decodes. Importing this module imports Pydantic."""

import dataclasses
from typing import Any

from pydantic.json_schema import GenerateJsonSchema
from pydantic_core import to_jsonable_python

from timeball.client.values.pydantic_models import TAG, is_model_class
from timeball.client.values.schemas.keyword import (
    EMPTY_FACTORIES,
    KEYWORD,
    Schema,
    enum_schema,
    with_facts,
)

_PARSED = {
    *("bytes", "complex", "date", "datetime", "decimal", "fraction", "multi-host-url"),
    *("time", "timedelta", "url", "uuid"),
}
_NOT_RULES = ("metadata", "serialization", "ref")
_SETTINGS = {
    "str": ("str_", "regex_engine"),
    "bytes": ("val_json_bytes", "ser_json_bytes"),
    "decimal": ("allow_inf_nan",),
    "url": ("url_",),
    **dict.fromkeys(
        ("date", "datetime", "time", "timedelta"), ("ser_json_t", "val_temporal", "strict")
    ),
}
"""The beginnings of the names of the settings that apply to each type."""
_TAGGED_BYTES = {
    "type": "object",
    "properties": {
        TAG: {
            "type": "array",
            "prefixItems": [{"const": "bytes"}, with_facts({"type": "string"}, type="bytes")],
            "minItems": 2,
            "maxItems": 2,
        }
    },
    "required": [TAG],
    "additionalProperties": False,
}


class PydanticSchemas(GenerateJsonSchema):
    """Adds `x-python` to Pydantic's schemas, and corrects those that differ from its validation."""

    ignored_warning_kinds = {"skipped-choice", "non-serializable-default"}  # noqa: RUF012
    _settings: dict[str, Any] = {}  # noqa: RUF012 (only ever replaced)
    _is_sent_by_msgspec = False
    _is_in_model = False

    def generate_inner(self, schema: Any) -> Schema:
        serialiser = schema.get("serialization", {})
        outer = self._settings, self._is_sent_by_msgspec, self._is_in_model
        self._settings = schema.get("config", self._settings)
        # Pydantic encodes a model and all within it, even if msgspec encodes what is around it.
        self._is_sent_by_msgspec &= schema["type"] != "model"
        if schema["type"] in ("model", "dataclass"):
            self._is_in_model = schema["type"] == "model"
        try:
            described = super().generate_inner(schema)
        finally:
            self._settings, self._is_sent_by_msgspec, self._is_in_model = outer
        # Pydantic has moved such a schema to `$defs`, so it is completed there, for all references.
        is_definition = "$ref" in described and "ref" in schema
        target = self.resolve_ref_schema(described) if is_definition else described
        completed = self._completed(schema, dict(target))
        if _is_application_code(serialiser.get("function")):
            completed = self._or_serialised(completed, serialiser)
        if not is_definition:
            return completed
        target.clear()
        target.update(completed)
        return described

    def _or_serialised(self, described: Schema, serialiser: Any) -> Schema:
        """Also accept what the application's serialiser returns, because `enqueue` sends that."""
        if "core" in described.get(KEYWORD, {}):  # its parser decides
            return {name: each for name, each in described.items() if name != "type"}
        returned = self.generate_inner(serialiser.get("return_schema", {"type": "any"}))
        default = {"default": described.pop("default")} if "default" in described else {}
        return {"anyOf": [described, returned], **default}

    def _completed(self, schema: Any, described: Schema) -> Schema:
        kind = schema["type"]
        if kind in _PARSED or kind == "str" or "multiple_of" in schema:
            return self._single_value(schema, described)
        if kind.startswith("function-") and _is_application_code(schema["function"]["function"]):
            # A node runs no code of the application, so it must let pass what a validator may
            # convert. An after-validator gets only values that fit the schema.
            if kind != "function-after" and described.get("additionalProperties") is False:
                del described["additionalProperties"]
            return with_facts(described, has_validator=kind != "function-after")
        if kind.startswith("function-") or kind == "lax-or-strict":
            if schema.get("schema", {}).get("type") in ("url", "multi-host-url"):
                return self._single_value(schema["schema"], described)
            if {"type": "string", "format": "fraction"} in described.get("anyOf", ()):
                return with_facts(described, type=kind == "lax-or-strict" and "fraction")
            # Pydantic parses it in Python, and its format says how.
            if "format" in described and _core_type(described) in ("str", "bytes"):
                described.pop("anyOf", None)  # a strict and a lax string
                return described | {KEYWORD: {"type": described["format"]}}
        if kind == "json":
            return with_facts(described, type="json")
        if "keys_schema" in schema:
            # Pydantic's `patternProperties` would let all other keys pass, with any value.
            described.pop("propertyNames", None)
            for values in described.pop("patternProperties", {}).values():
                described["additionalProperties"] = values
            keys = self.generate_inner(schema["keys_schema"])
            return with_facts(described, keys=keys != {"type": "string"} and keys)
        if kind == "named-tuple":
            names = schema["cls"]._fields
            return with_facts(described, attributes={name: at for at, name in enumerate(names)})
        if kind == "model-fields":
            return self._closed(schema, self._with_aliases(schema["fields"], described))
        if kind in ("dataclass-args", "typed-dict"):
            return self._closed(schema, described)
        if kind == "dataclass" and self._is_sent_by_msgspec and "properties" in described:
            # Pydantic leaves out a field with `init=False` and no default, but msgspec sends it.
            for field in dataclasses.fields(schema["cls"]):
                if not field.init:
                    described["properties"].setdefault(field.name, {})
        is_smart = kind == "union" and schema.get("mode") != "left_to_right"
        return with_facts(described, is_smart=is_smart and "anyOf" in described)

    def _single_value(self, schema: Any, described: Schema) -> Schema:
        kind = schema["type"]
        core = {name: rule for name, rule in schema.items() if name not in _NOT_RULES}
        prefixes = _SETTINGS.get(kind, ())
        config = {name: each for name, each in self._settings.items() if name.startswith(prefixes)}
        if core == {"type": "str"} and not config:
            return described
        constraints = {}
        if not isinstance(pattern := core.get("pattern", ""), str):
            constraints = {"pattern": core.pop("pattern").pattern, "flags": int(pattern.flags)}
        elif pattern and (config | core).get("regex_engine") == "python-re":
            constraints = {"pattern": core.pop("pattern")}
        if kind == "decimal":  # its bounds would be rounded to floats
            described = {"type": ["string", "number"], "format": "decimal"}
        elif any(each != "iso8601" for name, each in config.items() if "ser_json_t" in name):
            described = described | {"type": ["string", "number"]}
        elif kind == "bytes":
            described = described | _TAGGED_BYTES | {"type": ["string", "object"]}
        described = with_facts(
            described, is_sent_by_msgspec=self._is_sent_by_msgspec and kind == "timedelta"
        )
        core = to_jsonable_python(core, inf_nan_mode="strings")
        return with_facts(described, core=core, config=config, constraints=constraints)

    def _closed(self, schema: Any, described: Schema) -> Schema:
        """Refuse the fields that Pydantic would drop, unless the class says `extra="ignore"`."""
        fields = schema["fields"]
        fields = fields if isinstance(fields, dict) else {each["name"]: each for each in fields}
        read = {path[0] for name, x in fields.items() for path in [[name], *_alias_paths(x)]}
        says = "extra_fields_behavior" in self._settings or schema.get("extra_behavior")
        if says or not read <= described["properties"].keys():
            return described
        return described | {"additionalProperties": False}

    def _with_aliases(self, fields: dict[str, Any], described: Schema) -> Schema:
        """The worker reads a field by its alias too, so the node must check that property."""
        properties = described["properties"]
        aliases = {}
        for name, field in fields.items():
            for path in _alias_paths(field):
                if len(path) == 1 and name in properties and path[0] not in properties:
                    aliases[path[0]] = name
                    own = properties[name].items()
                    properties[path[0]] = {key: each for key, each in own if key != "default"}
        return with_facts(described, aliases=aliases)

    def bool_schema(self, schema: Any) -> Schema:
        """Outside a model, nothing converts 1 to True before `enqueue` sends it."""
        if self._is_in_model or schema.get("strict"):
            return super().bool_schema(schema)
        return {"type": ["boolean", "integer"], "minimum": 0, "maximum": 1}

    def enum_schema(self, schema: Any) -> Schema:
        listed = with_facts(super().enum_schema(schema), names=list(schema["cls"].__members__))
        return enum_schema(schema["cls"], listed)

    def tagged_union_schema(self, schema: Any) -> Schema:
        """The tag is required even if it has a default. A function may choose among equals."""
        described = super().tagged_union_schema(schema)
        # `oneOf` would refuse a value that fits two members.
        described["anyOf"] = described.pop("oneOf")
        if "discriminator" in described:
            described["required"] = [described["discriminator"]["propertyName"]]
        return described

    def get_default_value(self, schema: Any) -> Any:
        # A node derives keys, costs and the debounce of a call by name from these defaults too.
        if (factory := schema.get("default_factory")) in EMPTY_FACTORIES:
            return factory()
        inner = schema["schema"].get("schema", schema["schema"])  # also that of `float | None`
        if inner["type"] == "float" and type(schema.get("default")) is int:
            return float(schema["default"])  # as Pydantic sends it
        return {} if is_model_class(factory) else super().get_default_value(schema)

    def field_title_should_be_set(self, schema: Any) -> bool:  # noqa: ARG002
        return False

    # A type without a schema accepts any value on the node, and the worker checks it.
    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> Schema:  # noqa: ARG002
        return {}


class SentByMsgspec(PydanticSchemas):
    """For a type that Pydantic only decodes, such as a union of a model and a `timedelta`."""

    _is_sent_by_msgspec = True


def _alias_paths(field: Any) -> list[list[Any]]:
    """Return the other places from which a field is read. Pydantic has three forms for them."""
    given = field.get("validation_alias", [])
    if isinstance(given, str):
        return [[given]]
    return given if all(isinstance(each, list) for each in given) else [given]


def _core_type(described: Schema) -> str:
    return str(described.get(KEYWORD, {}).get("core", {}).get("type", "str"))


def _is_application_code(function: Any) -> bool:
    module = getattr(getattr(function, "func", function), "__module__", None) or ""
    return function is not None and module.partition(".")[0] not in ("pydantic", "operator")
