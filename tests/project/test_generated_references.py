"""The generated references cover the public interface, and show nothing internal."""

import inspect
import tomllib
from pathlib import Path

import pytest

from compatibility.python_interface import PUBLIC_MODULES, describe, exported_names
from sitegen import cli_reference, http_reference, python_reference, state_tables
from sitegen.markdown import box_warnings
from sitegen.public_api import INTERNAL, MESSAGES, is_internal
from timeball.cluster.api.routes import ENDPOINTS

ROOT = Path(__file__).resolve().parents[2]
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def reference():
    return python_reference.Reference()


def test_every_exported_name_is_in_the_reference_or_deliberately_left_out(reference):
    # HTTP bodies are in the protocol reference.
    modules = set(PUBLIC_MODULES) - {MESSAGES}
    shown = {(entry.name, id(entry.value)) for entry in reference.entries}
    missing = []
    for module, name in (exported.split(":") for exported in exported_names()):
        if module in modules and not is_internal(module, name):
            value = getattr(__import__(module, fromlist=[name]), name)
            if (name, id(value)) not in shown:
                missing.append(f"{module}.{name}")
    assert missing == [], "add them to PAGES or INTERNAL in docs/sitegen/public_api.py"


def test_every_public_member_is_in_the_reference_or_deliberately_left_out(reference):
    classes = {entry.value: entry for entry in reference.entries if inspect.isclass(entry.value)}
    missing = []
    for cls, entry in classes.items():
        lineage = [classes[base] for base in cls.__mro__ if base in classes]
        for subject in describe([f"{entry.module}:{entry.name}"]):
            member = subject.partition(":")[2].partition(".")[2]
            if member and not any(
                member in each.members or is_internal(each.name, member) for each in lineage
            ):
                missing.append(subject)
    assert missing == []


def test_the_reference_leaves_out_internals_and_arguments_for_tests(reference):
    text = "".join(reference.pages().values())
    assert "### `ExecutionContext.progress`" in text
    assert "add_output" in INTERNAL["ExecutionContext"]
    for internal in ("add_output", "set_packed_progress", "surroundings", "For tests:"):
        assert internal not in text


def test_signatures_list_job_options_with_their_defaults(reference):
    entries = {entry.title: entry.markdown for entry in reference.entries}
    assert "    queue: str = 'default',\n" in entries["task"]
    assert "    overlap: Literal['allow', " in entries["Cron"]


def test_an_overloaded_method_shows_what_it_returns(reference):
    assert ") -> TaskJob[T] | SyncTaskJob[T]\n" in reference.pages()["tasks.md"]


def test_the_workers_options_are_grouped_and_their_notes_are_sentences():
    _, _, with_modules = cli_reference.Reference().pages()["worker.md"].partition("## With modules")
    assert "under a supervisor. Default: 1. Range: 1 to 1000. |" in with_modules


def test_a_state_diagram_becomes_a_table():
    diagram = """stateDiagram-v2
    [*] --> a: create
    a --> z: fail (no attempts left)
    b --> z: fail (no attempts left)
    state "dead or skipped" as z
    z --> [*]
"""
    assert state_tables.from_mermaid(diagram).splitlines()[2:] == [
        "| (new) | a | create |  |",
        "| a, b | dead or skipped | fail | no attempts left |",
        "| dead or skipped | (final) |  |  |",
    ]


def test_the_command_line_reference_includes_commands_from_entry_points():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    pages = cli_reference.Reference().pages()
    assert {f"{name}.md" for name in project["entry-points"]["timeball.commands"]} < pages.keys()
    assert "`--base-port " in pages["dev.md"]
    assert "## timeball job create\n" in pages["job.md"]


def test_the_http_reference_has_each_endpoints_parameters_body_and_responses():
    reference, missing = http_reference.Reference(), []
    for endpoint in ENDPOINTS:
        messages = [endpoint.body, *(reply.message for reply in endpoint.replies.values())]
        own = [x for x in endpoint.parameters if x.name not in http_reference.READ_PARAMETERS]
        expected = [f"`{each.name}`" for each in (endpoint, *own)]
        expected += [f"`{message.__name__}`" for message in messages if message]
        expected += [f"| {status} |" for status in endpoint.replies]
        expected += [f"{each.status} `{each.kind.code}`" for each in endpoint.own_problems()]
        text = reference.describe(endpoint)
        missing += [f"{endpoint.name}: {word}" for word in expected if word not in text]
    assert missing == []


def test_the_http_reference_gives_types_ranges_and_defaults():
    pages = http_reference.Reference().pages()
    assert "| `limit` | query | integer (1 to 1,000) | `100` |" in pages["jobs.md"]
    assert "404 `not-found`, 409 `conflict`, 412 `precondition-failed`." in pages["jobs.md"]
    assert "| `worker` | string (1 to 128 characters) | required |" in pages["messages.md"]
    assert "| `rate_limit` | [`RateLimit`](messages.md#ratelimit) or null |" in pages["messages.md"]


def test_the_http_reference_has_the_rules_of_endpoints_and_the_meanings_of_fields():
    pages = http_reference.Reference().pages()
    assert "`GET /v1/history/names`\n\nThe names are those of stored jobs" in pages["history.md"]
    assert "\n\n- `connecting`: for the node to connect" in pages["cluster.md"]
    assert "| Set if the execution is a step of a workflow. |" in pages["messages.md"]


def test_warnings_become_boxes_and_other_quotes_stay():
    page = "> **Warning:** One\n> two.\n>\n>     code\n\n> A quote.\n"
    boxed = "!!! warning\n\n    One\n    two.\n    \n        code\n\n> A quote.\n"
    assert box_warnings(page) == boxed
