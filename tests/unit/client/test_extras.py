"""The advice for a missing extra."""

import json
import re

import pytest
from packaging.requirements import Requirement

from timeball.client.runtime.extras import needs_extra

GIT = {"url": "https://example.com/timeball.git", "vcs_info": {"vcs": "git", "commit_id": "0a1b"}}


@pytest.mark.parametrize(
    ("origin", "url"),
    [
        (GIT, "git+https://example.com/timeball.git@0a1b"),
        ({"url": "file:///src/timeball", "dir_info": {}}, "file:///src/timeball"),
        (None, "file:///path/to/timeball"),
    ],
)
def test_advice_has_a_dependency_line_for_where_timeball_came_from(
    origin, url, tmp_path, monkeypatch
):
    (installed := tmp_path / "timeball-1.dist-info").mkdir()
    (installed / "METADATA").write_text("Name: timeball\nVersion: 1\n")
    if origin:
        (installed / "direct_url.json").write_text(json.dumps(origin))
    monkeypatch.syspath_prepend(tmp_path)
    (line,) = re.findall(r'"(.*)" to `pip install` or `uv add`', needs_extra("store"))
    assert (Requirement(line).extras, Requirement(line).url) == ({"store"}, url)
