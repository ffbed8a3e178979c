"""The documents are accurate: every route, problem, test and link that they name exists."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from support.documents import PROTOCOL
from timeball.client import errors
from timeball.cluster.api.routes import ENDPOINTS
from timeball.cluster.state.model import dead_reasons

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
PAGES = [*ROOT.glob("*.md"), *DOCS.rglob("*.md"), *ROOT.glob("examples/**/*.md")]
LOW_LEVEL = re.compile(r"\b(?:Sync)?Client\b|\bWorker\(|`Worker`|\.submit\b|[a-z]_ms\b")


def test_every_route_that_the_protocol_or_a_description_names_is_served() -> None:
    text = PROTOCOL + "".join(endpoint.description for endpoint in ENDPOINTS)
    named = set(re.findall(r"`((?:GET|POST|PUT|PATCH|DELETE) /[^`?]*)`", text))
    assert len(named) > 20
    assert named - {endpoint.name for endpoint in ENDPOINTS} == set()


def test_protocol_reference_lists_every_problem_type_with_its_status() -> None:
    rows = re.findall(r"^\| `([a-z-]+)` \| ([0-9, ]+) \|", PROTOCOL, re.MULTILINE)
    documented = {code: {int(status) for status in statuses.split(",")} for code, statuses in rows}
    kinds = set(errors._CLASSES.values())
    assert documented.keys() == {kind.code for kind in kinds}
    assert all(kind.status in documented[kind.code] for kind in kinds)


def test_the_list_of_dead_letters_describes_every_reason() -> None:
    text = next(each.description for each in ENDPOINTS if each.name == "GET /v1/dead")
    assert set(re.findall(r"- `([a-z_:]+)`: ", text)) == set(dead_reasons.REASONS)


def test_every_test_that_a_document_names_exists() -> None:
    named = [
        match
        for page in DOCS.rglob("*.md")
        for match in re.findall(r"(tests/[\w/]+\.py)::(\w+)", page.read_text("utf-8"))
    ]
    assert len(named) > 20
    assert [
        f"{path}::{name}"
        for path, name in named
        if not (ROOT / path).exists() or f"def {name}(" not in (ROOT / path).read_text("utf-8")
    ] == []


def test_every_relative_link_in_the_docs_points_to_an_existing_file() -> None:
    assert [
        f"{page.relative_to(ROOT)}: {target}"
        for page in PAGES
        for target in re.findall(r"\]\(([^)#:]+)\)", page.read_text("utf-8"))
        if not (page.parent / target).exists()
    ] == []


def anchors(page: Path) -> set[str]:
    text = page.read_text("utf-8")
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    slugs = {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}
    return slugs | set(re.findall(r'<a id="([^"]+)"', text))


def test_every_section_link_in_the_docs_points_to_an_existing_heading() -> None:
    broken = [
        f"{page.relative_to(ROOT)}: {target}#{anchor}"
        for page in PAGES
        for target, anchor in re.findall(r"\]\(([^)#:]*)#([^)]+)\)", page.read_text("utf-8"))
        if anchor not in anchors(page.parent / target if target else page)
    ]
    assert broken == []


def test_every_page_that_code_or_a_message_names_exists() -> None:
    directories = ("bench", "client", "cluster", "configs", "examples", "wheel")
    files = [path for name in directories for path in (ROOT / name).rglob("*")]
    named = {
        link
        for path in (ROOT / "Makefile", ROOT / "setup.py", *files)
        if path.is_file() and path.suffix not in (".pyc", ".so")
        for link in re.findall(r"(docs/[\w/-]+\.md)#?([\w-]*)", path.read_text("utf-8", "replace"))
    }
    assert len(named) > 10
    assert [
        (page, anchor)
        for page, anchor in named
        if not (ROOT / page).exists() or anchor not in {"", *anchors(ROOT / page)}
    ] == []


def test_the_list_of_extras_is_complete() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    cells = re.findall(r"^\|([^|]*)\|", (DOCS / "install.md").read_text("utf-8"), re.MULTILINE)
    assert set(re.findall(r"`(.+?)`", "".join(cells))) == set(project["optional-dependencies"])


def test_the_list_of_decisions_is_complete() -> None:
    directory = DOCS / "decisions"
    listed = set(
        re.findall(r"\((\d{4}-[\w-]+\.md)\)", (directory / "README.md").read_text("utf-8"))
    )
    assert listed == {page.name for page in directory.glob("0*.md")}


def test_every_page_is_in_the_navigation() -> None:
    """The site lists the pages in the index's first columns, and the directories below them."""
    cells = re.findall(r"^\|([^|]*)\|", (DOCS / "README.md").read_text("utf-8"), re.MULTILINE)
    listed = {DOCS / path for path in re.findall(r"\]\(([^)#]+)", "".join(cells))}
    missing = [
        page.relative_to(DOCS).as_posix()
        for page in DOCS.rglob("*.md")
        if page != DOCS / "README.md"
        and not listed & {page, page.parent.with_suffix(".md"), page.parent / "README.md"}
    ]
    assert missing == [], "add them to docs/README.md"


def test_nothing_advises_installing_timeball_from_a_package_index() -> None:
    directories = ("docs", "examples", "configs", "client", "cluster", "bench")
    files = [path for name in directories for path in (ROOT / name).rglob("*")]
    advice = re.compile(r"""pip install ['"]?timeball(?![-\w])""")
    assert [
        path
        for path in (ROOT / "README.md", *files)
        if path.suffix in (".md", ".py") and advice.search(path.read_text("utf-8"))
    ] == []


def test_only_the_advanced_guide_teaches_the_client_and_the_worker() -> None:
    names = ["tasks", "arguments", "retries", "idempotent-handlers", "jobs", "time-limits"]
    names += ["unique-jobs", "delays", "testing-your-jobs"]
    names += ["workers", "queues", "schedules", "hooks", "outbox", "django"]
    names += ["combining-jobs", "durable-tasks", "messages", "requests", "child-jobs", "clean-up"]
    names += ["concurrent-steps", "workflows"]
    pages = [
        ROOT / "README.md",
        ROOT / "docs/tutorial.md",
        *(ROOT / f"docs/guides/{name}.md" for name in names),
        *ROOT.glob("docs/guides/coming-from-*.md"),
        *ROOT.glob("examples/**/*.py"),
    ]
    found = {str(page): LOW_LEVEL.findall(page.read_text("utf-8")) for page in pages}
    assert {page: words for page, words in found.items() if words} == {}
