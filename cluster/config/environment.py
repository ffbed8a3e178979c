"""Replaces `${NAME}` and `${NAME:-default}` in the file's values with environment variables.

This happens after the TOML is parsed, so a variable cannot add keys and needs no quoting. Every
other `$` is ordinary text, as it was in releases that did not read the environment.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from msgspec import inspect

from timeball.cluster.config.schema import ConfigError

REFERENCE = re.compile(
    r"(?P<escape>\$)?\$\{(?P<name>[A-Za-z_][A-Za-z0-9_]*)(?::-(?P<default>(?:[^{}]|\{node\})*))?\}"
)
_NEAR_MISS = re.compile(r"\$\{.*\}|\A\$(\{?[A-Z_][A-Z0-9_]*|\([A-Z_][A-Z0-9_]*\))(\Z|[/:])")
"""What a shell or Kubernetes would expand, and this module does not."""
_INTEGER = re.compile(r"[+-]?[0-9]{1,20}(_[0-9]{1,20}){0,6}")
_BOOLEANS = {"true": True, "false": False}


class Expander:
    """Expands the references in one parsed file."""

    def __init__(self, path: Path, environ: Mapping[str, str]) -> None:
        self._path = path
        self._environ = environ
        self.variables: dict[str, list[str]] = {}
        """The variables that each key refers to."""
        self.warnings: list[str] = []

    def expand(self, value: Any, kind: inspect.Type, key: str = "") -> Any:
        """Return a copy of `value`, whose expected type is `kind`, with references replaced.

        Raises ConfigError for a variable that is unset or empty and has no default. Values of the
        wrong type and unknown keys are left for the schema to reject.
        """
        if isinstance(kind, inspect.UnionType):  # always `X | None`
            kind = kind.types[0]
        if isinstance(value, dict) and isinstance(kind, inspect.StructType):
            return value | {
                name: self.expand(value[name], field.type, f"{key}.{name}".removeprefix("."))
                for field in kind.fields
                if (name := field.encode_name) in value
            }
        if isinstance(value, list) and isinstance(kind, inspect.CollectionType):
            return [
                self.expand(item, kind.item_type, f"{key}[{index}]")
                for index, item in enumerate(value)
            ]
        return self._expand_text(value, kind, key) if isinstance(value, str) else value

    def _expand_text(self, written: str, kind: inspect.Type, key: str) -> str | int:
        # This is no error, as the text may be meant. The value may be a secret, so it is not
        # quoted.
        if _NEAR_MISS.search(REFERENCE.sub("x", written)):
            self.warnings.append(
                f"{key}: the value is used literally; to read an environment variable, "
                "write ${NAME} or ${NAME:-default}"
            )
        text = REFERENCE.sub(lambda found: self._replacement(found, key), written)
        # A reference must be in quotes, even for a number. A quoted literal stays a type error.
        if key in self.variables:
            if isinstance(kind, inspect.IntType) and _INTEGER.fullmatch(text):
                return int(text)
            if isinstance(kind, inspect.BoolType):
                return _BOOLEANS.get(text.lower(), text)
        return text

    def _replacement(self, reference: re.Match[str], key: str) -> str:
        if reference["escape"]:
            return reference[0][1:]
        name = reference["name"]
        self.variables.setdefault(key, []).append(name)
        # Stripped like `secret_file`: a secret that was stored from a file ends with a newline.
        value = self._environ.get(name, "").strip()
        if not value and reference["default"] is None:
            state = "empty" if name in self._environ else "not set"
            raise ConfigError(
                self._path,
                key,
                f"the environment variable {name} is {state}; set it, or write $${{{name}}} "
                "if you mean this text literally",
            )
        try:
            # Python keeps undecodable bytes of the environment as surrogates, which fail here.
            value.encode()
        except UnicodeEncodeError:
            detail = f"the environment variable {name} is not UTF-8 text"
            raise ConfigError(self._path, key, detail) from None
        return value or reference["default"]
