"""Rewrites the tables of settings, metrics and alerts in docs/reference. `make format` runs it.

The tables are committed, because people read the manual in the repository too. Each replaces the
first table under its heading, and the text around it is edited by hand.
"""

import asyncio
import re
from collections import defaultdict
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import msgspec
import yaml
from msgspec import inspect
from prometheus_client.core import Metric
from prometheus_client.parser import text_string_to_metric_families

from sitegen import definitions
from sitegen.markdown import table
from timeball.client import App
from timeball.client.testing import VirtualCluster
from timeball.cluster.config import schema
from timeball.cluster.monitoring.families import LEADER, REPLICATED
from timeball.cluster.monitoring.node_metrics import tls_metrics

ROOT = Path(__file__).resolve().parents[2]
_UNITS = {
    "_ms": {86_400_000: "day", 3_600_000: "hour", 60_000: "minute"},
    "_bytes": {2**30: "GiB", 2**20: "MiB"},
}
_KINDS = {REPLICATED: "replicated", LEADER: "leader"}
_STRINGS = {
    inspect.type_info(schema.Name).pattern: "name",
    inspect.type_info(schema.FilePath).pattern: "path",
}


def _settings(section: inspect.StructType, heading: str, prefix: str) -> Iterator[tuple[str, str]]:
    """Yield the heading and the table of a section of the file, and of each section in it."""
    members = definitions.own_members(definitions.in_module(schema.__name__)[section.cls.__name__])
    rows = []
    for field in section.fields:
        kind = field.type.types[0] if isinstance(field.type, inspect.UnionType) else field.type
        name = prefix + field.name
        if isinstance(kind, inspect.StructType):
            yield from _settings(kind, f"`[{name}]`", f"{name}.")
        elif isinstance(item := getattr(kind, "item_type", None), inspect.StructType):
            yield from _settings(item, f"`[[{name}]]`", f"{name}.")
        elif meaning := members[field.name].doc.partition("\n\n")[0]:
            meaning = meaning.replace("](docs/reference/", "](").replace("](docs/", "](../")
            rows.append((f"`{field.name}`", _type(kind), _default(field), meaning))
        else:
            raise ValueError(f"the setting {name} needs a docstring")
    yield heading, table(("key", "type", "default", "meaning"), rows)


def _type(kind: inspect.Type) -> str:
    match kind:
        case inspect.BoolType():
            return "boolean"
        case inspect.IntType():
            return f"integer, {kind.ge:,}–{kind.le:,}"
        case inspect.LiteralType():
            return ", ".join(f"`{value}`" for value in kind.values)
        case inspect.StrType():
            return _STRINGS.get(kind.pattern, "string")
    return f"list of {_type(kind.item_type)}s"


def _default(field: inspect.Field) -> str:
    value = field.default
    if field.required or value is None:
        return "required" if field.required else "none"
    if type(value) is not int:
        return f"`{value if isinstance(value, str) else msgspec.json.encode(value).decode()}`"
    for size, unit in _UNITS.get("_" + field.name.rpartition("_")[2], {}).items():
        if value and value % size == 0:
            plural = "s" if value > size and unit.islower() else ""
            return f"{value:,} ({value // size} {unit}{plural})"
    return f"{value:,}"


async def _scrape() -> list[Metric]:
    """Return the metrics of a leader with a named limit, a stuck job and a finished one."""
    async with VirtualCluster(temporary_store=False) as cluster:
        client = cluster.client()
        await client.set_limit("api", max_concurrency=1)
        task = App("shop").task(name="order")(lambda: None)
        await task.submit(client)
        await (await task.submit(client)).cancel()
        await cluster.advance(timedelta(minutes=1))
        text = await cluster._parts()[1].metrics.scrape()
    no_files = SimpleNamespace(expiry_s={}, reload_error=None)  # a virtual cluster has no TLS
    return [*text_string_to_metric_families(text.decode()), *tls_metrics(no_files)]


def _metrics(families: list[Metric]) -> dict[str, str]:
    """Return the tables of metrics by heading. A metric's labels and kind decide its table."""
    rows = defaultdict(list)
    for family in sorted(families, key=lambda family: family.name):
        if family.type == "gauge" and family.name.endswith("_created"):
            continue  # prometheus_client adds one to each of its counters and histograms
        ending = next((one for one in _KINDS if family.documentation.endswith(one)), "")
        labels = {label for sample in family.samples for label in sample.labels}
        heading = "The cluster" if ending else "Nodes"
        if labels & {"queue", "limit"}:
            heading = "Queues" if "queue" in labels else "Named limits"
        name = family.name + ("_total" if family.type == "counter" else "")
        meaning = family.documentation.removesuffix(ending).removesuffix(".") + "."
        rows[heading].append((f"`{name}`", family.type, _KINDS.get(ending, ""), meaning))
    return {key: table(("metric", "type", "kind", "meaning"), each) for key, each in rows.items()}


def _alerts() -> str:
    rows = []
    for group in yaml.safe_load((ROOT / "configs/alerts.yml").read_text("utf-8"))["groups"]:
        for rule in group["rules"]:
            severity = rule.get("labels", {}).get("severity", "that of the cause")
            summary = rule["annotations"]["summary"]
            meaning = re.sub(r"{{ \$(?:labels\.)?(\w+) }}", lambda x: f"*{x[1].upper()}*", summary)
            rows.append((f"`{rule['alert']}`", severity, rule.get("for", ""), meaning))
    return table(("alert", "severity", "after", "meaning"), rows)


def _with_tables(path: Path, tables: dict[str, str]) -> str:
    text = path.read_text("utf-8")
    for heading, rows in tables.items():
        found = re.search(rf"(?m)^## {re.escape(heading)}\n(?:(?![#|]).*\n)*((?:\|.*\n)+)", text)
        if found is None:
            raise ValueError(f"{path} needs the heading {heading}, with a table under it")
        text = f"{text[: found.start(1)]}{rows}\n{text[found.end(1) :]}"
    return text


async def current_pages() -> dict[Path, str]:
    """Return the pages as they should be."""
    settings = dict(_settings(inspect.type_info(schema.ConfigFile), "Top level", ""))
    metrics = _metrics(await _scrape()) | {"Alerts": _alerts()}
    pages = {"docs/reference/settings.md": settings, "docs/reference/metrics.md": metrics}
    return {ROOT / name: _with_tables(ROOT / name, tables) for name, tables in pages.items()}


if __name__ == "__main__":
    for page, content in asyncio.run(current_pages()).items():
        page.write_text(content, "utf-8")
