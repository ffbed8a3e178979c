"""Rewords advice for the user of a directory, who has one node and no configuration file.

Messages are written for a cluster. Those that a caller gets pass through `for_this_node`.
"""

from __future__ import annotations

import shlex
from pathlib import Path

_RAISE_MEMORY = "raise `memory_mib` under [process] in {settings}, and restart the node"
FOR_DIRECTORY = {
    "give the nodes more memory": _RAISE_MEMORY,
    "Give the nodes more memory": "Raise `memory_mib` under [process] in {settings}",
    " (node a has the least)": "",
    "add memory": _RAISE_MEMORY,
    "the nodes' memory": "`memory_mib` under [process] in {settings}",
    ": use another node, or raise": ": raise",
    ": use another node": ": see {log}",
    ", or use another node": "",
    ", or ask another node": "",
    "; try another node": "; see {log}",
    "`timeball cluster repair-time`": "`timeball cluster repair-time --url {url}`",
}
"""Each phrase with its replacement. A phrase comes before those that it contains."""

_replacements: dict[str, str] = {}


def advise_for_directory(url: str, settings: Path, log: Path) -> None:
    """Declare that this process is a directory's node, with this address and these files."""
    for phrase, template in FOR_DIRECTORY.items():
        _replacements[phrase] = template.format(url=shlex.quote(url), settings=settings, log=log)


def for_this_node(text: str) -> str:
    """Return a message with advice that its reader can follow."""
    for phrase, replacement in _replacements.items():
        text = text.replace(phrase, replacement)
    return text
