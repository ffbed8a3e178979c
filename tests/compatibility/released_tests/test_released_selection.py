"""Which of a release's tests count as tests of the public client."""

from compatibility.released_tests.selection import Selection

FILES = {
    "conftest.py": """
import pytest
from timeball.cluster.node import Node

@pytest.fixture
def node(): return Node()

@pytest.fixture
def store(): ...
""",
    "support/helpers.py": """
from timeball import task
from timeball.client.worker import lease

def plain(): return task
def reaching(): return lease
""",
    "test_sample.py": """
import pytest
from support.helpers import plain, reaching
from timeball import task
from timeball.client.agents.pydantic_ai import Durable
from timeball.client.values.hashes import LIMIT

SIZE = LIMIT + 1

@pytest.fixture
def sized(): return SIZE

def test_public_name(store): task(Durable)
def test_public_helper(): plain()
def test_internal_name(): LIMIT
def test_internal_helper(): reaching()
def test_own_internal_fixture(sized): ...
def test_shared_internal_fixture(node): ...
def test_private_attribute(): task._name
def test_patch(monkeypatch): monkeypatch.setattr("timeball.client.worker.POLL_S", 0)
def test_local_import(): from timeball.cluster import state
""",
}


def test_test_that_reaches_anything_internal_is_left_out(tmp_path):
    (tmp_path / "support").mkdir()
    for name, source in FILES.items():
        (tmp_path / name).write_text(source)
    selection = Selection(tmp_path, ["timeball:task"])
    selected = selection.tests_in(tmp_path / "test_sample.py")
    assert selected == ["test_public_name", "test_public_helper"]
    assert selection.internal_imports == {
        "timeball.client.values.hashes.LIMIT",
        "timeball.client.worker.lease",
        "timeball.cluster.node.Node",
        "timeball.cluster.state",
    }
