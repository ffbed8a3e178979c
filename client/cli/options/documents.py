"""JSON and text on the command line: given in place, as @FILE, or as @- for standard input."""

import json
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import click
import msgspec

from timeball.client.messages import MAX_BODY_BYTES
from timeball.client.messages.validation import decode_text, explain


def read_text(
    name: str, option: str, max_bytes: int = MAX_BODY_BYTES, errors: str = "strict"
) -> str:
    """Read a text file, or standard input for `-`. A failure is a usage error of `option`."""
    try:
        if name == "-":
            # One byte beyond the limit shows that the input is too large, without
            # reading all of it.
            data = sys.stdin.buffer.read(max_bytes + 1)
        else:
            with Path(name).expanduser().open("rb") as file:
                data = file.read(max_bytes + 1)
        if len(data) > max_bytes:
            raise ValueError(f"it is larger than {max_bytes} bytes")
        return decode_text(data, errors)
    # `expanduser` raises RuntimeError for an unknown user, as in `~nobody-here/file`.
    except (OSError, ValueError, RuntimeError) as error:
        why = error.strerror if isinstance(error, OSError) else error
        raise click.BadParameter(f"cannot read {name!r}: {why}", param_hint=option) from error


def read_json(given: str, option: str, kind: Any = Any, *, unique_keys: bool = False) -> Any:
    """Decode the value of an option as a `kind`. A failure is a usage error of `option`."""
    source = ""
    text = given
    if given == "-" or given.startswith("@"):
        name = given.removeprefix("@")
        source = f"{name}: "
        text = read_text(name, option)
    # Python decodes an argument's invalid bytes to surrogates. This restores them for the error.
    data = text.encode(errors="surrogateescape")
    try:
        document = msgspec.json.decode(data)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise click.BadParameter(f"{source}{error}", param_hint=option) from error
    if unique_keys and (repeated := _repeated_keys(text)):
        raise click.BadParameter(f"{source}the key {repeated[0]!r} occurs twice", param_hint=option)
    return convert(document, kind, option, source=source)


def convert[T](document: Any, kind: type[T], option: str, *, source: str = "", path: str = "") -> T:
    """Convert a document, or its part at `path`. A failure is a usage error of `option`."""
    try:
        return msgspec.convert(document, kind)
    except msgspec.ValidationError as error:
        field, detail = explain(error)
        if field := ".".join(filter(None, (path, field))):
            detail = f"{field}: {detail}"
        raise click.BadParameter(source + detail, param_hint=option) from error


def read_assignment(given: str, option: str) -> tuple[str, Any]:
    """Split NAME=VALUE. The value is text unless it is JSON, or begins like a JSON container."""
    name, equals, text = given.partition("=")
    if not name or not equals:
        raise click.BadParameter(f"expected NAME=VALUE, got {given!r}", param_hint=option)
    # Such a value is meant as JSON, so a mistake in it must not be sent silently as text.
    if text.startswith(("{", "[", '"')):
        return name, read_json(text, option)
    try:
        return name, msgspec.json.decode(text)
    except msgspec.DecodeError, UnicodeError:
        return name, text


def _repeated_keys(text: str) -> list[str]:
    """Return the keys that an object repeats. Decoding keeps only the last value of each."""
    repeated: list[str] = []

    def check(pairs: list[tuple[str, Any]]) -> None:
        repeated.extend(key for key, n in Counter(key for key, _ in pairs).items() if n > 1)

    # msgspec has no hook that sees each key, so this parses the text again.
    json.loads(text, object_pairs_hook=check)
    return repeated
