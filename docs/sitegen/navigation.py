"""Makes the site's navigation from the manual's indexes. Each kind of reader gets a tab."""

import posixpath
import re
from typing import Any

INDEXES = {
    "Users": "README.md",
    "Authors of clients": "client-authors.md",
    "Contributors": "internals/README.md",
}
EDGE_CASES = "reference/edge-cases/"
FIRST_CELL = re.compile(r"^\|([^|]*)\|", re.MULTILINE)
LINK = re.compile(r"\[([^\]]*)\]\(([^)#:]+)\)")


def navigation(pages: dict[str, str]) -> list[Any]:
    """Return the tabs. `pages` has the Markdown of all pages, by their paths."""
    tabs = {reader: _tab(index, pages) for reader, index in INDEXES.items()}
    # No index lists these pages, but a page outside the tabs would have no navigation beside it.
    look_up = tabs["Users"][-1]["Look-up"]
    look_up.append({"Edge cases": sorted(x for x in pages if x.startswith(EDGE_CASES))})
    return [{reader: tab} for reader, tab in tabs.items()]


def _tab(index: str, pages: dict[str, str]) -> list[Any]:
    """List the pages in the first columns of an index's tables, under its headings."""
    listed = set(_listed(index, pages[index]).values())
    unlisted = [path for path in pages if path not in listed]

    def entries(text: str, heading_mark: str) -> list[Any]:
        own, *sections = text.split(f"\n{heading_mark} ")
        items = [_item(title, path, unlisted) for title, path in _listed(index, own).items()]
        for section in sections:
            heading = section.partition("\n")[0]
            items.append({heading: entries(section, f"{heading_mark}#")})
        return items

    return [{"Index": index}, *entries(pages[index], "##")]


def _listed(index: str, text: str) -> dict[str, str]:
    """Return the paths that first columns link to in this text of an index, by their titles."""
    paths = {}
    for label, target in LINK.findall("".join(FIRST_CELL.findall(text))):
        title = label[0].upper() + label[1:]
        paths[title] = posixpath.normpath(posixpath.join(posixpath.dirname(index), target))
    return paths


def _item(title: str, path: str, unlisted: list[str]) -> dict[str, Any]:
    """The unlisted pages `x/*.md` go below `x.md` or `x/README.md`."""
    directory = path.removesuffix(".md").removesuffix("/README")
    below = [other for other in unlisted if other.startswith(f"{directory}/")]
    if below:
        return {title: [{"Overview": path}, *below]}
    return {title: path}
