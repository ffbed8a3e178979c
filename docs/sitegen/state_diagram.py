"""Prints the diagram of execution states, from the transition table."""

import sys

from timeball.cluster.state.model.transitions import TRANSITIONS


def render_mermaid() -> str:
    """The table as a Mermaid state diagram, one arrow per row."""
    lines = ["stateDiagram-v2", "    [*] --> scheduled: create"]
    for source, event, target, guard in TRANSITIONS:
        label = event.name.lower() + (f" ({guard})" if guard else "")
        lines.append(f"    {source.name.lower()} --> {target.name.lower()}: {label}")
    leaving = {row.source for row in TRANSITIONS if row.event.name != "REPLAY"}
    reached = {row.target for row in TRANSITIONS}
    lines += [f"    {state.name.lower()} --> [*]" for state in sorted(reached - leaving)]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    sys.stdout.write(render_mermaid())
