"""Writes a cluster's members into the text of a configuration file, and keeps the rest."""

import json
import re
from collections.abc import Mapping

from timeball.cluster.config.address import Address
from timeball.cluster.config.loader import parse_settings
from timeball.cluster.config.schema import ConfigError
from timeball.cluster.config.settings import NodeSettings, Settings

Addresses = tuple[Address, Address]
"""A node's Raft and HTTP addresses."""

_TABLE = re.compile(r"^(?=[ \t]*\[)", re.MULTILINE)
_NODE_HEADER = re.compile(r"[ \t]*\[\[[ \t]*nodes[ \t]*\]\]")


def quoted(text: str) -> str:
    """Return a TOML string. JSON's escapes are valid in TOML."""
    return json.dumps(text, ensure_ascii=False)


def node_table(name: str, raft: Address, http: Address) -> str:
    """Return the `[[nodes]]` table of a new node."""
    lines = ["[[nodes]]", f"name = {quoted(name)}"]
    addresses = {"raft": raft, "http": http}
    lines += [f"{key} = {quoted(str(address))}" for key, address in addresses.items()]
    lines += [
        f"{key}_listen = {quoted(host)}"
        for key, address in addresses.items()
        if (host := _listen_host(address))
    ]
    return "\n".join(lines) + "\n"


def with_members(
    text: str, settings: Settings, cluster_id: str, members: Mapping[str, Addresses]
) -> tuple[str, Settings]:
    """Return the file `text`, whose content is `settings`, with these members; and its settings.

    The result names the cluster's id and has `join = true`, so that no node with an empty data
    directory starts a second cluster from it. Raises ConfigError if it would be invalid.
    """
    head, *tables = _TABLE.split(text.removesuffix("\n") + "\n")
    places = [place for place, table in enumerate(tables) if _NODE_HEADER.match(table)]
    # TOML can also list nodes inline, which this edit of the text cannot follow.
    if len(places) != len(settings.nodes):
        raise ConfigError(settings.path, "nodes", "write each node as a [[nodes]] table")
    listed = {node.name for node in settings.nodes}
    for place, node in zip(places, settings.nodes, strict=True):
        keys, rest = _split_after_keys(tables[place])
        kept = [_moved(keys, node, members[node.name])] if node.name in members else []
        if place == places[-1]:
            kept += [node_table(name, *members[name]) for name in members if name not in listed]
        tables[place] = "\n".join(kept) + (rest if kept else rest.removeprefix("\n"))
    if settings.cluster_id != cluster_id:
        head = _set(head, "cluster_id", quoted(cluster_id))
    if not settings.join:
        head = _set(head, "join", "true")
    edited = "".join([head, *tables])
    # The edit knows only part of TOML's syntax, so the result is parsed before anyone writes it.
    return edited, parse_settings(edited, settings.path)


def _listen_host(address: Address) -> str | None:
    """Behind NAT, a node's host is not an address of its machine, so it listens on all of them."""
    if address.is_loopback:
        return None
    return "[::]" if ":" in address.host else "0.0.0.0"


def _moved(table: str, node: NodeSettings, addresses: Addresses) -> str:
    for key, old, new in zip(("raft", "http"), (node.raft, node.http), addresses, strict=True):
        if new != old:
            host = _listen_host(new)
            table = _set(table, key, quoted(str(new)))
            table = _set(table, f"{key}_listen", host and quoted(host))
    return table


def _set(table: str, key: str, value: str | None) -> str:
    """Replace the line of a key, or add one after the other keys. None removes it."""
    line = "" if value is None else f"{key} = {value}\n"
    pattern = rf"""^[ \t]*["']?{key}["']?[ \t]*=.*\n"""
    # A function keeps `re` from interpreting the backslashes in the value.
    table, found = re.subn(pattern, lambda _: line, table, count=1, flags=re.MULTILINE)
    return table if found else line.join(_split_after_keys(table))


def _split_after_keys(table: str) -> tuple[str, str]:
    """Split off the blank lines and comments at the end, which introduce the next table."""
    lines = table.splitlines(keepends=True)
    end = len(lines)
    while end > 0 and _is_blank_or_comment(lines[end - 1]):
        end -= 1
    return "".join(lines[:end]), "".join(lines[end:])


def _is_blank_or_comment(line: str) -> bool:
    text = line.strip()
    return not text or text.startswith("#")
