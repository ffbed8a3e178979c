"""The remedies that differ between a cluster and a directory, which has one node and no servers."""

import shlex
from pathlib import Path
from typing import NamedTuple


class Advice(NamedTuple):
    """Parts of messages. The defaults are for a cluster."""

    more_memory: str = "give the nodes more memory"
    other_node: str = "try another node"
    """What to do if this node cannot serve a request."""
    repair_time: str = "timeball cluster repair-time"
    recover: str = "timeball recover"
    """The command for a node without peers."""
    is_directory: bool = False


# It is global because errors are worded deep in code that has no settings. A process that declares
# its advice runs only one node.
_advice = Advice()


def advice() -> Advice:
    """Return the advice for the users of this process's node."""
    return _advice


def advise_for_directory(url: str, settings: Path, log: Path) -> None:
    """Declare that this process is a directory's node, with this address and these files."""
    global _advice
    _advice = Advice(
        more_memory=f"raise `memory_mib` under [process] in {settings} and restart the node",
        other_node=f"see {log}",
        # The user's shell may not have this address, and the command is meant to be pasted.
        repair_time=f"{Advice().repair_time} --url {shlex.quote(url)}",
        recover=f"{Advice().recover} {shlex.quote(url)}",
        is_directory=True,
    )


def advise_for_server(recover: str) -> None:
    """Declare the command that recovers this process's data."""
    global _advice
    # The command depends on the settings and the name with which this node was started.
    _advice = Advice(recover=recover)


def recovery_advice() -> str:
    """Return the next step for a node without peers that finds a damaged file."""
    return f"to save what is intact, run `{_advice.recover}`"
