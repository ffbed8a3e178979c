"""The references of settings and metrics agree with the code."""

import re
from pathlib import Path

from sitegen.reference_tables import current_pages
from timeball.client.runners.attempt import FIELDS, RUN_FIELDS, STEP_FIELDS

ROOT = Path(__file__).resolve().parents[2]


async def test_generated_tables_are_up_to_date():
    for path, text in (await current_pages()).items():
        assert path.read_text("utf-8") == text, "run make format"


def test_settings_reference_lists_every_environment_variable():
    sources = [ROOT / "setup.py"]
    sources += [path for layer in ("client", "cluster") for path in (ROOT / layer).rglob("*.py")]
    code = "".join(path.read_text("utf-8") for path in sources)
    used = set(re.findall(r'"(TIMEBALL_[A-Z_]*[A-Z])"', code))
    used |= {f"TIMEBALL_{name.upper()}" for name in FIELDS + RUN_FIELDS + STEP_FIELDS}
    django_settings = {"TIMEBALL_OUTBOX_DATABASES", "TIMEBALL_OUTBOX_KEEP_SENT"}
    page = (ROOT / "docs/reference/settings.md").read_text("utf-8")
    assert set(re.findall(r"(?m)^\| `(TIMEBALL_\w+)` \|", page)) == used - django_settings
