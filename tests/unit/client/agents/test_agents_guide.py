"""The files of the guide to agents run as printed, against a model server on loopback."""

import importlib
import re
import runpy
import shlex
import sys
from importlib import metadata

import pytest
from agents import function_tool
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from support import samples
from support.agents.model_server import Call, Say
from support.building import ROOT
from timeball.testing import ImmediateCluster

PAGE = ROOT / "docs/guides/agents.md"
OUTPUTS = {name: text for action, name, text in samples.steps(PAGE) if action == "python"}
TOOLS = {
    "ask.py": {"find_order": "order 7: a teapot, delivered"},
    "approve.py": {"refund": "refunded order 7"},
    "ask_sdk.py": {},
    "ask_graph.py": {"track": "order 7 is on its way"},
}
"""The tools that the model calls for each script, and their results."""

pytestmark = pytest.mark.timeball(check_replays=True)


@pytest.fixture
def load(model, tmp_path, monkeypatch):
    """Save the page's files, and return the function that imports one."""
    monkeypatch.setenv("OPENAI_BASE_URL", model.url)
    monkeypatch.setenv("OPENAI_API_BASE", model.url)
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    samples.save(files := samples.files_of(PAGE), tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    modules = [name.removesuffix(".py") for name in files]
    for name in modules:
        monkeypatch.delitem(sys.modules, name, raising=False)
    yield importlib.import_module
    for name in modules:
        sys.modules.pop(name, None)


def installed_by(arguments):
    """Return the distributions that pip would install for these requirements."""
    pending, seen = list(map(Requirement, arguments)), set()
    while pending:
        wanted = pending.pop()
        name = canonicalize_name(wanted.name)
        for extra in ("", *wanted.extras):
            if (name, extra) not in seen:
                seen.add((name, extra))
                needs = map(Requirement, metadata.requires(name) or ())
                pending += [x for x in needs if not x.marker or x.marker.evaluate({"extra": extra})]
    return {name for name, _ in seen}


@pytest.mark.parametrize(
    ("extra", "packages"),
    [
        ("pydantic-ai", {"pydantic-ai-slim", "openai"}),
        ("openai-agents", {"openai-agents", "openai"}),
        ("langgraph", {"langchain", "langgraph", "langchain-openai"}),
    ],
)
def test_install_line_brings_the_framework_the_provider_and_the_server(extra, packages):
    (line,) = re.findall(rf"(?m)^pip install (.*{extra}\].*)", PAGE.read_text("utf-8"))
    installed = installed_by(shlex.split(line.replace(".[", "timeball[")))
    assert packages | installed_by(["timeball[server]"]) <= installed


@pytest.mark.usefixtures("load")
@pytest.mark.parametrize("script", OUTPUTS)
def test_script_prints_the_models_answer(script, model, tmp_path, capsys):
    for action, name, text in samples.steps(PAGE):  # the files as they are at that point
        if action == "save":
            samples.save({name: text}, tmp_path)
        elif name == script:
            break
    model.script += [Say(calls=[Call(tool, {"order": 7})]) for tool in TOOLS[script]]
    model.script += [Say(OUTPUTS[script].strip(), exact=True)]
    with ImmediateCluster(check_replays=True):
        runpy.run_path(str(tmp_path / script), run_name="__main__")
    assert capsys.readouterr().out.endswith(OUTPUTS[script])
    assert model.tool_results() == list(TOOLS[script].values())


def test_agent_asks_an_expert_and_waits_without_repeating_an_effect(load, jobs, model, capsys):
    calls = [Call("find_order", {"order": 7}), Call("ask_expert", {"question": "May I?"})]
    model.script += [Say("Looking.", calls), Say("You may.")]
    model.script += [Say("Refunding.", [Call("refund", {"order": 7})]), Say("Done.")]
    jobs.job = load("tasks").support.enqueue("My teapot leaks.")
    jobs.cluster.run_due()
    assert "support/model 2" in jobs.checkpoints()
    assert jobs.send("approval 7", True) == "succeeded"
    assert model.tool_results()[1:] == [model.texts[1], "refunded order 7"]
    assert jobs.text() == "".join(model.texts)
    assert len(capsys.readouterr().out.splitlines()) == 2


def test_each_approval_of_the_sdk_reaches_its_own_call(load, jobs, model, capsys):
    module, searched = load("sdk_tasks"), []

    @function_tool(needs_approval=True)
    def search(query: str) -> None:
        searched.append(query)

    module.agent.tools = [search]
    both = [Call("search", {"query": query}, id=query * 200) for query in ("rum", "tea")]
    model.script += [Say(calls=both), Say("Done.")]
    jobs.job = module.support_with_approvals.enqueue("Help me.")
    jobs.cluster.run_due()
    assert jobs.job.state() == "suspended"
    asked = re.findall(r"(approval \d+): .*(rum|tea)", capsys.readouterr().out)
    assert len(asked) == 2
    for message, query in reversed(asked):  # the second call is answered first
        jobs.send(message, query == "tea")
    assert (jobs.finish(), searched) == (model.texts[-1], ["tea"])


def test_both_graphs_stream_their_tokens(load, jobs, model):
    module = load("graph_tasks")
    model.script += [Say("Looking.", [Call("track", {"order": 7})]), Say("Soon.")] * 2

    async def ask():
        await module.graph.ainvoke({"messages": ["Where is order 7?"]})
        return await module.answer.function("Where is it?")

    assert jobs.run(ask) == model.texts[3]
    assert jobs.text() == "".join(model.texts)
