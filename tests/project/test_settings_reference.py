"""The settings reference lists every configuration key and environment variable, correctly."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from msgspec import inspect

from timeball.client.runners.attempt import FIELDS, RUN_FIELDS, STEP_FIELDS
from timeball.cluster.config.schema import ConfigFile

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/reference/settings.md").read_text("utf-8")


def alternatives(kind: inspect.Type) -> tuple[inspect.Type, ...]:
    return kind.types if isinstance(kind, inspect.UnionType) else (kind,)


def tables(heading: str, table: inspect.StructType, prefix: str = "") -> Iterator[tuple[str, list]]:
    """Yield the heading and the plain keys of a table, and of each table in it."""
    keys = []
    for field in table.fields:
        kind, name = alternatives(field.type)[0], prefix + field.encode_name
        if isinstance(kind, inspect.StructType):
            yield from tables(f"`[{name}]`", kind, f"{name}.")
        elif isinstance(item := getattr(kind, "item_type", None), inspect.StructType):
            yield from tables(f"`[[{name}]]`", item, f"{name}.")
        else:
            keys.append(field)
    yield heading, keys


TABLES = dict(tables("Top level", inspect.type_info(ConfigFile)))


def rows(heading: str) -> dict[str, list[str]]:
    section = PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    found = re.findall(r"^\| `(\w+)` \| (.+) \|$", section, re.MULTILINE)
    return {key: cells.split(" | ") for key, cells in found}


@pytest.mark.parametrize("heading", TABLES)
def test_settings_reference_lists_every_key_with_its_range_and_default(heading):
    listed = rows(heading)
    assert listed.keys() == {field.encode_name for field in TABLES[heading]}
    for field in TABLES[heading]:
        written_type, default, _ = listed[field.encode_name]
        kind = alternatives(field.type)[0]
        if isinstance(kind, inspect.IntType):
            assert written_type == f"integer, {kind.ge:,}–{kind.le:,}", field.name
        if isinstance(kind, inspect.LiteralType):
            assert set(re.findall(r"`(\w+)`", written_type)) == set(kind.values), field.name
        assert (default == "required") == field.required, field.name
        if isinstance(field.default, bool):
            assert default == f"`{msgspec.json.encode(field.default).decode()}`", field.name
        elif isinstance(field.default, int):
            assert default.partition(" (")[0] == f"{field.default:,}", field.name
        elif isinstance(field.default, str):
            assert default == f"`{field.default}`", field.name


def test_settings_reference_lists_every_environment_variable():
    sources = [ROOT / "setup.py"]
    sources += [path for layer in ("client", "cluster") for path in (ROOT / layer).rglob("*.py")]
    code = "".join(path.read_text("utf-8") for path in sources)
    used = set(re.findall(r'"(TIMEBALL_[A-Z_]*[A-Z])"', code))
    used |= {f"TIMEBALL_{name.upper()}" for name in FIELDS + RUN_FIELDS + STEP_FIELDS}
    django_settings = {"TIMEBALL_OUTBOX_DATABASES", "TIMEBALL_OUTBOX_KEEP_SENT"}
    assert rows("Environment variables").keys() == used - django_settings
