"""The digest of a task's code changes with the code that it can reach, and with nothing else."""

import ast
import functools
import os
import subprocess

import pytest

from support.building import ROOT
from support.programs import program
from timeball.client.definitions.code_digest import LoadedCode

APPLICATION = {
    "__init__": "from .texts import GREETING",
    "tasks": '''
        import deployed.texts as words
        from timeball.client import App

        from . import GREETING, tools
        from .rules.limits import *
        from .setup import agent, judge, shared

        app = App("shop", version="1")
        prompt = "hidden by a variable"

        def logged(function):
            def wrapper():
                return function()
            return wrapper

        def main():
            """Run it."""
            from .late import LATE
            prompt = f"{GREETING:>{MAX}} {words.SUPPORT!r}"  # a comment
            return agent, tools.refund(prompt), LATE, other.enqueue, inline(), judge, shared

        @logged
        def wrapped():
            return "wrapped"

        @app.task(priority=1)
        def other():
            return "enqueued"

        @app.task(priority=2)
        def inline():
            return "called"

        if __name__ == "__main__":
            agent = "script"
    ''',
    "texts": """
        import os, random

        GREETING = "Hello"
        SUPPORT = f"Help with {', '.join({'a', 'b', 'c'})} {random.random()} {os.getpid()}"
        UNUSED = "unused"
    """,
    "tools": """
        def refund(text, rate=0):
            return helper(text)

        def helper(text):
            return text.upper() if text is not None else -1

        def unrelated():
            return 1
    """,
    "setup": """
        class Agent:
            def __init__(self):
                self.options = {}

            def tool(self, function):
                return function

        agent = Agent()
        agent.options["tone"] = "kind"
        agent.options.update(length="short")

        @agent.tool
        def search():
            return "found"

        def add_style(target):
            target.options["style"] = "plain"

        add_style(agent)
        judge, shared = None, {}

        def start():
            global judge
            judge = "strict"

        async def lifespan():
            shared["writer"] = "brief"
            yield

        def view():
            shared = {}
            shared["page"] = "local"
    """,
    "late": "LATE = 'late'",
    "rules__limits": "MAX = 10",
}
REACHED = {
    "the function": ("tasks", "LATE, other", "other, LATE, other"),
    "a name that a package exports": ("texts", "Hello", "Hi"),
    "an attribute of a module": ("texts", "Help with", "Sell"),
    "a helper's helper": ("tools", "upper", "lower"),
    "a default": ("tools", "rate=0", "rate=False"),
    "a star import from a namespace package": ("rules__limits", "10", "11"),
    "an import in the function": ("late", "'late'", "'later'"),
    "an assigned item": ("setup", "kind", "rude"),
    "a call of a method": ("setup", "short", "long"),
    "a registered tool": ("setup", "found", "lost"),
    "a function that gets it": ("setup", "plain", "ornate"),
    "a global that a hook assigns": ("setup", "strict", "mild"),
    "an item that a hook assigns": ("setup", "brief", "wordy"),
    "a task that is called": ("tasks", '"called"', '"changed"'),
}
UNREACHED = {
    "a comment": ("tasks", "  # a comment", "\n\n"),
    "a docstring": ("tasks", "Run it.", "Run."),
    "the app's version": ("tasks", 'version="1"', 'version="2"'),
    "a task's options": ("tasks", "priority=2", "priority=3"),
    "a task that is enqueued": ("tasks", '"enqueued"', '"changed"'),
    "a global that a variable hides": ("tasks", "hidden by", "not"),
    "the script's block": ("tasks", '"script"', '"other"'),
    "an item of a variable": ("setup", "local", "other"),
    "another constant": ("texts", '"unused"', '"other"'),
    "another function": ("tools", "return 1", "return 2"),
}


def digest_of(checkout, name="main"):
    return LoadedCode(getattr(checkout.load(), name)).digest


@pytest.mark.parametrize("checkout", ["src", "site-packages"], indirect=True)
@pytest.mark.parametrize("edit", REACHED | UNREACHED)
def test_the_digest_changes_only_with_code_that_the_task_can_reach(checkout, edit):
    checkout.write(**APPLICATION)
    before = digest_of(checkout)
    undo = checkout.edit(*(REACHED | UNREACHED)[edit])
    assert (digest_of(checkout) != before) == (edit in REACHED)
    undo()
    assert digest_of(checkout) == before != ""


def test_the_digest_describes_the_code_that_was_loaded(checkout):
    checkout.write(**APPLICATION)
    before, code = digest_of(checkout), LoadedCode(checkout.load().main)
    checkout.edit("tasks", "import deployed", "\n\n\nimport deployed")
    checkout.edit(*REACHED["a helper's helper"])
    assert digest_of(checkout) != before
    assert code.digest == before


def test_the_digest_covers_a_function_inside_a_decorator_or_a_partial(checkout):
    def digest():
        return LoadedCode(functools.partial(checkout.load().wrapped)).digest

    checkout.write(**APPLICATION)
    before = digest()
    checkout.edit("tasks", '"wrapped"', '"changed"')
    assert digest() != before


def test_the_digest_covers_a_function_inside_decorators_that_are_objects(checkout):
    def digest():
        return LoadedCode(functools.cache(functools.cache(checkout.load().main))).digest

    checkout.write(**APPLICATION)
    before = digest()
    checkout.edit(*REACHED["the function"])
    assert digest() != before


@pytest.mark.parametrize(
    "tasks",
    [
        "from .texts import *\nTEXTS['b'] = 2\ndef main():\n    return TEXTS",
        "from . import every\ndef main(name):\n    return getattr(every, name)",
    ],
)
def test_the_digest_follows_a_star_import(checkout, tasks):
    checkout.write(tasks=tasks, every="from .texts import *", texts="TEXTS = {'a': 1}")
    before = digest_of(checkout)
    checkout.edit("texts", "1", "3")
    assert digest_of(checkout) != before


def test_the_functions_of_one_factory_have_their_own_digests(checkout):
    checkout.write(tasks="def make():\n    yield lambda: 1\n    yield lambda: 2")
    assert len({LoadedCode(each).digest for each in checkout.load().make()}) == 2


def test_a_module_is_parsed_once_for_all_tasks(checkout, monkeypatch):
    """The event loop waits for it, which takes seconds in a large application."""
    checkout.write(**APPLICATION)
    tasks, parse, parsed = checkout.load(), ast.parse, []
    with monkeypatch.context() as patch:
        patch.setattr(ast, "parse", lambda text, file: parsed.append(file) or parse(text, file))
        assert LoadedCode(tasks.main).digest != LoadedCode(tasks.wrapped).digest
    assert parsed.count(tasks.__file__) == 1


@pytest.mark.parametrize("checkout", ["site-packages"], indirect=True)
@pytest.mark.parametrize("is_own", [True, False])
def test_an_installed_application_has_the_packages_of_its_distribution(checkout, is_own):
    checkout.write(tasks="import deployed_texts\ndef main():\n    return deployed_texts.TEXT")
    (record := checkout.directory / "shop-1.dist-info/RECORD").parent.mkdir()
    record.write_text("deployed/tasks.py,,\n" + "deployed_texts.py,,\n" * is_own)
    digests = set()
    for text in "ab":
        (checkout.directory / "deployed_texts.py").write_text(f"TEXT = {text!r}")
        digests.add(digest_of(checkout))
    assert len(digests) == 1 + is_own


def test_a_function_without_source_has_no_digest():
    assert LoadedCode(eval("lambda: 1", {"__name__": "typed_in"})).digest == ""


ALONE = """
import sys, types
for name in "timeball", "timeball.client", "timeball.client.definitions", "timeball.client.runtime":
    sys.modules[name] = package = types.ModuleType(name)
    package.__path__ = [name.replace(".", "/").replace("timeball", sys.argv[1], 1)]
from timeball.client.definitions.code_digest import LoadedCode
sys.modules["timeball.client"].App = lambda *_, **__: types.SimpleNamespace(
    task=lambda **_: lambda function: function
)
from deployed.tasks import main
print(LoadedCode(main).digest)
"""
"""Computes the digest with a Python that has none of Timeball's dependencies."""


@pytest.mark.parametrize("minor", range(11, 16))
def test_the_digest_is_the_same_in_every_release_python_and_process(checkout, minor):
    """Runs in flight have this digest, and would take another for a deploy."""
    checkout.write(**APPLICATION)
    command = [program(f"python3.{minor}"), "-B", "-c", ALONE, ROOT]
    variables = {**os.environ, "PYTHONPATH": checkout.directory, "PYTHONHASHSEED": str(minor)}
    assert subprocess.check_output(command, env=variables, text=True).strip() == "87a44018fbd3f49d"
