"""A job's threads inherit none of Timeball's context variables, which are known by their names."""

import re
from pathlib import Path

from timeball.client.handlers.threads import PREFIX

CLIENT = Path(__file__).resolve().parents[2] / "client"


def test_each_context_variable_of_the_client_has_the_prefix() -> None:
    sources = (path.read_text("utf-8") for path in CLIENT.rglob("*.py"))
    names = [name for text in sources for name in re.findall(r'ContextVar\(\s*"(.*?)"', text)]
    assert names
    assert [name for name in names if not name.startswith(PREFIX)] == []
