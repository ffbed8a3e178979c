"""A path that the user may not enter is not taken for one that does not exist."""

import pytest

PROGRAM = """
import os, sys
from click.testing import CliRunner
from timeball.client.cli.app import main

def run():
    print(CliRunner().invoke(main, sys.argv[1:], catch_exceptions=False).output.replace("\\n", " "))

# Another user may be unable to import what the commands need.
CliRunner().invoke(main, ["cluster", "backup", "copy"])
run()
os.mkdir("data", 0)
if os.geteuid() == 0:
    os.seteuid(61_001)
try:
    run()
finally:
    os.seteuid(os.getuid())
    os.rmdir("data")
"""


@pytest.mark.parametrize(
    ("command", "of_missing"),
    [
        ("job list", "no program has stored jobs there"),
        ("cluster backup data/backups/copy", "there is no directory"),
    ],
)
def test_a_command_names_the_permission(product, command, of_missing):
    missing, forbidden = product.python("-c", PROGRAM, *command.split()).splitlines()
    assert of_missing in missing
    assert "Permission denied" in forbidden
