"""Follows README.md as a reader does. Its first program runs until Ctrl-C, beside the others."""

import re
import signal

from support import samples
from support.building import ROOT
from support.directories import until


def is_as_shown(output, shown):
    return re.fullmatch(".*".join(map(re.escape, shown.split("…"))), output, re.DOTALL)


def test_readme_prints_what_it_shows_without_a_warning_and_leaves_no_process(product):
    product.variables["TIMEBALL_URLS"] = ""
    waiting = None
    for action, name, text in samples.steps(ROOT / "README.md"):
        if action == "save":
            product.write(name, text)
        elif waiting is None:
            waiting = product.start("-Werror", name)
            until(lambda first=waiting: "Ctrl-C" in first.output() or first.poll() is not None)
            assert is_as_shown(waiting.output(), text), waiting.output()
        else:
            assert product.python("-Werror", name) == text
    assert "weekly_report" in product.timeball("schedule", "list", "--url", "dir:data/jobs")
    waiting.send_signal(signal.SIGINT)
    output = product.finish(waiting)
    assert "sent to bob" in output
    product.wait_until_no_process_is_left()
    assert not re.search("WARNING|no worker", output + product.log)
