"""The manual's samples can be saved and run; tests/support/samples.py says how to write one."""

import os
import subprocess
import sys

import pytest

from support import samples
from support.building import ROOT

PAGES = {
    page.relative_to(ROOT).as_posix(): page
    for pattern in ("README.md", "docs/*.md", "docs/guides/*.md", "docs/reference/**/*.md")
    for page in sorted(ROOT.glob(pattern))
    if "```python" in page.read_text("utf-8")
}
WITH_SERVICES = {
    "README.md": "tests/integration/directory/test_readme.py",
    "docs/guides/django.md": "tests/integration/apps/test_web_guide.py",
    "docs/guides/hooks.md": "tests/integration/apps/test_web_guide.py",
    "docs/guides/agents.md": "tests/unit/client/agents/test_agents_guide.py",
    "docs/guides/client.md": "tests/integration/apps/test_client_and_worker_guides.py",
    "docs/guides/workers.md": "tests/integration/apps/test_client_and_worker_guides.py",
    "docs/tutorial.md": "tests/support/tutorial.py",
}
"""Pages whose samples need a service or real processes, and the file in tests/ that runs them."""


@pytest.mark.parametrize("page", PAGES)
def test_samples_have_their_imports(page, tmp_path):
    for number, (action, name, text) in enumerate(samples.steps(PAGES[page])):
        if action == "save":
            samples.save({name: text}, tmp_path / str(number))
    command = [sys.executable, "-m", "ruff", "check", "--isolated", "--select=F821"]
    subprocess.run([*command, "--target-version=py315", "."], cwd=tmp_path, check=True)


@pytest.mark.slow
@pytest.mark.parametrize("page", [page for page in PAGES if page not in WITH_SERVICES])
def test_samples_run_and_print_what_the_page_shows(page, tmp_path):
    # A page's modules are imported again and again, which leaves their database engines unclosed.
    warnings = ("-Werror", "-Wignore::ResourceWarning")
    command = [sys.executable, "-P", *warnings, samples.__file__, PAGES[page]]
    no_cluster = {"TIMEBALL_URLS": "http://127.0.0.1:1"}
    subprocess.run(command, cwd=tmp_path, env=os.environ | no_cluster, check=True)


def test_pages_that_need_services_have_a_test():
    for page, test in WITH_SERVICES.items():
        assert PAGES[page].name in (ROOT / test).read_text("utf-8")
