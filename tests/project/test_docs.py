"""The documents are accurate: every route, problem, test and link that they name exists."""

import re
import subprocess
import tomllib
from pathlib import Path

import pytest

from sitegen.navigation import INDEXES, navigation
from support.documents import PROTOCOL
from timeball.client import errors
from timeball.cluster.api.routes import ENDPOINTS
from timeball.cluster.state.model import dead_reasons

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
PAGES = [*ROOT.glob("*.md"), *DOCS.rglob("*.md"), *ROOT.glob("examples/**/*.md")]
MANUAL = {page.relative_to(DOCS).as_posix(): page.read_text("utf-8") for page in DOCS.rglob("*.md")}
EDGE_CASES = [path for path in MANUAL if path.startswith("reference/edge-cases/")]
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
        if not (ROOT / path).exists()
        or not re.search(rf"def {name}\b", (ROOT / path).read_text("utf-8"))
    ] == []


def test_every_file_and_function_in_the_map_of_one_job_exists() -> None:
    section = MANUAL["internals/architecture.md"].split("\n## One job, file by file\n")[1]
    rows = re.findall(r"^\| `(.+?)` \| `(.+?)` \|", section.partition("\n## ")[0], re.MULTILINE)
    assert len(rows) > 30
    assert [
        f"{path}: {name}"
        for path, name in rows
        if not (ROOT / path).exists()
        or not re.search(rf"def {name}\b", (ROOT / path).read_text("utf-8"))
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


@pytest.mark.slow
def test_plain_make_lists_targets_that_exist() -> None:
    shown = subprocess.check_output(["make"], cwd=ROOT, text=True)
    listed = set(re.findall(r"(?m)^  make (\S+) +\w", shown))
    targets = set(re.findall(r"(?m)^([\w-]+):", (ROOT / "Makefile").read_text("utf-8")))
    assert {"demo", "format", "test"} <= listed <= targets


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


def test_the_changelog_has_a_heading_for_unreleased_changes_and_a_date_for_each_release() -> None:
    text = (ROOT / "CHANGELOG.md").read_text("utf-8")
    first, *releases = re.findall(r"^## (.+)$", text, re.MULTILINE)
    assert first == "Unreleased"
    assert [x for x in releases if not re.fullmatch(r"[\d.]+ \(\d{4}-\d\d-\d\d\)", x)] == []


def pages_under(entry: object) -> list[str]:
    """Return the paths in a part of the site's navigation."""
    if isinstance(entry, str):
        return [entry]
    if isinstance(entry, dict):
        return pages_under(list(entry.values()))
    return [path for each in entry for path in pages_under(each)]


def test_every_page_is_once_in_the_navigation() -> None:
    listed = pages_under(navigation(MANUAL))
    assert [path for path in listed if listed.count(path) > 1] == []
    assert MANUAL.keys() - listed == set()


def pages_of_the_manual() -> list[Path]:
    """Return the pages that the users' navigation has before those for look-up."""
    users, *_ = navigation(MANUAL)
    _index, manual, _look_up = users["Users"]
    return [DOCS / path for path in pages_under(manual["The manual"])]


def test_the_manual_is_the_readme_and_16_pages() -> None:
    readme, *others = pages_of_the_manual()
    assert readme.resolve() == ROOT / "README.md"
    assert len(others) == 16


def test_the_first_day_has_at_most_9000_words() -> None:
    assert "pages 1 to 8 on your first day" in MANUAL["README.md"]
    first_day = pages_of_the_manual()[:8]
    assert sum(len(page.read_text("utf-8").split()) for page in first_day) <= 9_000


def test_the_index_for_users_lists_no_internals_and_no_protocol() -> None:
    users, *_ = navigation(MANUAL)
    for_others = ("internals/", "decisions/", "reference/protocol", "reference/http")
    assert [path for path in pages_under(users) if path.startswith(for_others)] == []


def test_edge_cases_are_linked_from_a_guide_and_from_no_index() -> None:
    guides = "".join(text for path, text in MANUAL.items() if path.startswith("guides/"))
    assert [path for path in EDGE_CASES if f"](../{path}" not in guides] == []
    assert [index for index in INDEXES.values() if "edge-cases/" in MANUAL[index]] == []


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
    names += ["workers", "queues", "schedules", "deploy-schedules", "hooks", "outbox", "django"]
    names += ["combining-jobs", "durable-tasks", "messages", "requests", "child-jobs", "clean-up"]
    names += ["concurrent-steps", "workflows"]
    pages = [
        ROOT / "README.md",
        ROOT / "docs/tutorial.md",
        *(ROOT / f"docs/guides/{name}.md" for name in names),
        *ROOT.glob("docs/guides/coming-from-*.md"),
        *ROOT.glob("examples/**/*.py"),
    ]
    texts = {page: page.read_text("utf-8") for page in pages}
    # This section shows the protocol.
    readme = ROOT / "README.md"
    texts[readme] = re.sub(r"(?s)\n## The cluster\n.*?\n## ", "", texts[readme])
    found = {str(page): LOW_LEVEL.findall(text) for page, text in texts.items()}
    assert {page: words for page, words in found.items() if words} == {}
