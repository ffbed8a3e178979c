"""Turns a Mermaid state diagram into a table of its transitions."""

import re

from sitegen.markdown import table

ARROW = re.compile(r"^ +(\S+) --> ([^\s:]+)(?:: (.*?)(?: \((.*)\))?)?$", re.MULTILINE)
ALIAS = re.compile(r'^ +state "(.*)" as (\w+)$', re.MULTILINE)


def from_mermaid(diagram: str) -> str:
    """Return a row for each arrow. Arrows that differ only in their source share a row."""
    assert "stateDiagram" in diagram, "the site can show only state diagrams"
    names = {alias: name for name, alias in ALIAS.findall(diagram)}
    sources: dict[tuple[str, str, str], list[str]] = {}
    for source, target, cause, condition in ARROW.findall(diagram):
        to = "(final)" if target == "[*]" else names.get(target, target)
        start = "(new)" if source == "[*]" else names.get(source, source)
        sources.setdefault((to, cause, condition), []).append(start)
    rows = [(", ".join(starts), *rest) for rest, starts in sources.items()]
    return table(("from", "to", "cause", "condition"), rows)
