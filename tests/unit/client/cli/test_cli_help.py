"""The command line can be learned from its help, and from its response to a wrong command."""

import re
import sys

import click
import pytest
from click.testing import CliRunner

from sitegen.cli_reference import walk
from support.building import ROOT
from support.commands_on_files import timeball
from timeball.client.cli import main


def test_help_lists_every_command_on_one_line_in_its_section():
    text = CliRunner().invoke(main, ["--help"], terminal_width=78).stdout
    sections = dict(re.findall(r"^(\S.*):\n((?:  .+\n)+)", text, re.MULTILINE))
    del sections["Options"]
    assert "Other commands" not in sections
    names = [row.split()[0] for row in "".join(sections.values()).splitlines()]
    assert sorted(names) == main.list_commands(None)


def test_no_summary_is_cut_off():
    contexts = walk(click.Context(main, info_name="timeball"))
    groups = [x.command_path.split()[1:] for x in contexts if isinstance(x.command, click.Group)]
    assert [x for x in groups if re.search(r"[a-z,:)]\.\.\.", timeball(*x, "--help"))] == []


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("job lsit", "'list'"),
        ("cert isue", "'issue'"),
        ("jobs", "'job'"),
        ("serve", "'server'"),
        ("worker list --url http://127.0.0.1:1", "`timeball workers list`"),
    ],
)
def test_a_near_miss_names_the_right_command(typed, meant, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr("timeball.client.worker.hosting.run.configure_logging", lambda *_: None)
    result = CliRunner().invoke(main, typed.split())
    assert result.exit_code
    assert meant in result.stderr.partition("Did you mean")[2]


@pytest.mark.parametrize("typed", [["xyzzy"], ["job", "xyzzy"], [""], ["cert", "7"]])
def test_a_word_that_resembles_nothing_gets_no_suggestion(typed):
    assert timeball(*typed, code=2).endswith(f"No such command {typed[-1]!r}.")


@pytest.mark.parametrize("typed", ["-A shop worker", "--url x job list", "job --json list"])
def test_an_option_before_its_command_is_explained(typed):
    assert "Options and modules follow the command" in timeball(*typed.split(), code=2)


def unknown_words(line: str) -> list[str]:
    """Return the subcommands and options of a command line that do not exist."""
    command = main
    words = re.split(r" -- |[|;&#]", re.sub(r"""'[^']*'|"[^"]*\"""", "TEXT", line))[0].split()
    while isinstance(command, click.Group) and words and re.fullmatch("[a-z][a-z-]*", words[0]):
        name = words.pop(0)
        if (command := command.get_command(click.Context(command), name)) is None:
            return [name]
    known = {"--help", *(x for each in command.params for x in each.opts + each.secondary_opts)}
    return [x for x in re.findall(r"(?<!\S)--[\w-]+", " ".join(words)) if x not in known]


def test_every_command_and_option_in_the_manual_exists():
    patterns = ("README.md", "docs/tutorial.md", "docs/guides/*.md", "docs/reference/**/*.md")
    text = "\n".join(page.read_text("utf-8") for each in patterns for page in ROOT.glob(each))
    start = r"(?:^ *|[`(]|bin/|[$;&] |\b[A-Z_]+=\S+ )timeball "
    lines = re.findall(start + r"(?=([^`\n]+))", text.replace("\\\n", " "), re.MULTILINE)
    assert len(lines) > 300
    assert unknown_words("job cancel --dry-run --dry") == ["--dry"]
    assert {line: words for line in lines if (words := unknown_words(line))} == {}
