"""An application on disk, whose files a test edits and imports again, as a deploy does."""

import importlib
import sys
import textwrap
from types import SimpleNamespace

import pytest


class Checkout:
    """The package `deployed`. It may import `world`, which keeps its attributes across deploys."""

    def __init__(self, directory):
        self.directory = directory
        self.world = SimpleNamespace(effects=[])

    def write(self, **modules):
        """Write modules of the package. In a name, `__` separates a subpackage."""
        for name, text in {"__init__": "", **modules}.items():
            path = self._path(name)
            path.parent.mkdir(parents=True, exist_ok=True)
            if text or not path.exists():
                path.write_text(textwrap.dedent(text))

    def edit(self, name, old, new):
        """Change a file, and return a function that undoes this."""
        path = self._path(name)
        text = path.read_text()
        assert text.count(old) == 1, f"{old!r} is not in {name} exactly once"
        path.write_text(text.replace(old, new))
        return lambda: path.write_text(text)

    def load(self, name="tasks"):
        """Import a module as a new process would."""
        self.unload()
        return importlib.import_module(f"deployed.{name}")

    def deploy(self, task="main"):
        """Load a task, and let a `RecordingCluster` use it from now on."""
        loaded = getattr(self.load(), task)
        loaded.envelope()
        return loaded

    def unload(self):
        for name in [x for x in sys.modules if x.startswith("deployed")]:
            del sys.modules[name]
        importlib.invalidate_caches()

    def _path(self, name):
        path = name if name == "__init__" else name.replace("__", "/")
        return self.directory / "deployed" / f"{path}.py"


@pytest.fixture
def checkout(request, tmp_path, monkeypatch):
    """A `Checkout`. An indirect parameter names its directory."""
    made = Checkout(tmp_path / getattr(request, "param", "src"))
    made.directory.mkdir()
    monkeypatch.syspath_prepend(made.directory)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # it misses edits within a second
    monkeypatch.setitem(sys.modules, "world", made.world)
    yield made
    made.unload()
