"""Runs `timeball` commands that only work on files, in this process."""

from click.testing import CliRunner

from timeball.client.cli import main


def timeball(*arguments, code=0):
    result = CliRunner().invoke(main, [str(one) for one in arguments], catch_exceptions=False)
    assert result.exit_code == code, result.output
    return " ".join(result.output.split())


def contents(directory):
    return {path: path.is_file() and path.read_bytes() for path in directory.rglob("*")}
