"""Prepares the pages in build/docs, and has Zensical build them into build/site.

The pages in docs/ are written to be read in the repository. Their copies get the generated
references, and the changes that Python-Markdown needs. The navigation follows the indexes.
"""

import json
import posixpath
import re
import shutil
import subprocess
import sys
from pathlib import Path

from sitegen import cli_reference, http_reference, python_reference, state_tables
from sitegen.markdown import box_warnings
from sitegen.navigation import navigation

HERE = Path(__file__).resolve().parent
DOCS = HERE.parent
ROOT = DOCS.parent
BUILD = ROOT / "build"
OUTSIDE = {ROOT / "README.md": "introduction.md", ROOT / "CHANGELOG.md": "changelog.md"}
"""The pages that are not in docs/, and their paths within the site."""
GENERATORS = {"python": python_reference, "cli": cli_reference, "http": http_reference}
FENCED = re.compile(r"(^ *```.*?^ *```$)", re.DOTALL | re.MULTILINE)
LINK = re.compile(r"\[([^\]]*)\]\(([^)#:]+)(#[^)]*)?\)")


def site_path(file: Path) -> str:
    """Return the path of a file of the manual within the site."""
    return OUTSIDE.get(file) or file.relative_to(DOCS).as_posix()


def adapt(page: Path) -> str:
    """Return a page's text for the site."""

    def adapt_link(link: re.Match[str]) -> str:
        target = (page.parent / link[2]).resolve()
        if not target.exists():  # Zensical reports a broken link
            return link[0]
        if target.is_relative_to(DOCS) or target in OUTSIDE:
            path = posixpath.relpath(site_path(target), posixpath.dirname(site_path(page)) or ".")
            return f"[{link[1]}]({path}{link[3] or ''})"
        path = target.relative_to(ROOT).as_posix()
        return f"`{path}`" if path.endswith(link[1].strip("`/")) else f"{link[1]} (`{path}`)"

    parts = FENCED.split(page.read_text("utf-8"))
    for index, part in enumerate(parts):
        if part.startswith("```mermaid"):  # the theme would load Mermaid from another host
            part = state_tables.from_mermaid(part)
        elif index % 2:  # a block in a list needs four spaces
            indent = len(part) - len(part.lstrip(" "))
            part = re.sub(r"(?m)^", " " * (-indent % 4), part)
        else:
            part = LINK.sub(adapt_link, part)
            part = re.sub(r"`[^`\n]*`", lambda code: code[0].replace(r"\|", "|"), part)
            part = re.sub(r"(?m)^ {2,3}(?=\S)", "    ", part)
        parts[index] = part
    return box_warnings("".join(parts))


def collect_pages() -> dict[str, str]:
    """Return the Markdown of all pages, by their paths."""
    pages = {site_path(page): adapt(page) for page in (*sorted(DOCS.rglob("*.md")), *OUTSIDE)}
    for name, generator in GENERATORS.items():
        reference = generator.Reference()
        introduction, marker, _ = pages[f"reference/{name}.md"].partition("<!-- generated -->")
        assert marker, f"docs/reference/{name}.md has lost its marker"
        pages[f"reference/{name}.md"] = f"{introduction}{reference.index(name)}\n"
        pages |= {f"reference/{name}/{file}": text for file, text in reference.pages().items()}
    return pages


def main() -> None:
    """Build the site. Exits with an error if a link or an anchor is broken."""
    staged, pages = BUILD / "docs", collect_pages()
    shutil.rmtree(staged, ignore_errors=True)
    shutil.copytree(DOCS / "images", staged / "images")
    shutil.copy(HERE / "site.css", staged)
    shutil.copy(ROOT / "cluster/ui/static/icon.svg", staged)
    for path, text in pages.items():
        (staged / path).parent.mkdir(parents=True, exist_ok=True)
        (staged / path).write_text(text, "utf-8")
    config = BUILD / "zensical.yml"
    settings = (HERE / "zensical.yml").read_text("utf-8")
    config.write_text(f"{settings}nav: {json.dumps(navigation(pages))}\n", "utf-8")
    command = ("-m", "zensical", "build", "--strict", "--clean", "--config-file", config)
    sys.exit(subprocess.run([sys.executable, "-P", *command], cwd=BUILD, check=False).returncode)


main()
