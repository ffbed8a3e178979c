"""The table of the web UI's actions is complete."""

import re
from collections import Counter
from pathlib import Path

from support.ui_actions import ACTIONS, READ_ONLY

STATIC = Path(__file__).parents[2] / "cluster" / "ui" / "static"


def test_every_button_of_the_web_ui_has_a_row_in_the_table_of_actions():
    buttons = Counter()
    for file in STATIC.rglob("*.js"):
        name = "/".join(file.relative_to(STATIC).with_suffix("").parts[1:])
        calls = r"(?<!function )\b(?:action|dialog)Button\(\s*([^,]+),"
        for text in re.findall(calls, file.read_text("utf-8")):
            buttons.update(f"{name}: {label}" for label in re.findall(r'"(.+?)"', text) or [text])
    rows = Counter(action.source for action in ACTIONS)
    assert set(buttons - rows) == READ_ONLY
    assert rows.keys() <= buttons.keys()


def test_only_the_shared_path_of_the_web_ui_makes_requests():
    sources = [file for file in STATIC.rglob("*.js") if file.parent.name != "vendor"]
    assert [file.name for file in sources if "fetch(" in file.read_text("utf-8")] == ["api.js"]
