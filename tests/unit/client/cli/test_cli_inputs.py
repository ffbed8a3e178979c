"""The command line accepts durations, files and timestamps as people write them."""

import re

import pytest
from click.testing import CliRunner

from timeball.client.cli import main
from timeball.client.cli.commands.run_worker import read_headers
from timeball.client.cli.options.types import DURATION

CREATED = {"status": "created", "job_id": "7"}


def create(kit, *arguments, stdin=None):
    """Run `job create`; return the result and the bodies that were sent."""
    with kit.serving() as peer:
        peer.then("/v1/jobs", kit.Answer(201, CREATED))
        words = ["job", "create", "--url", peer.url, *arguments]
        result = CliRunner().invoke(main, words, input=stdin)
    return result, [seen.body for seen in peer.seen]


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        ("1h30m", 5_400_000), ("1h 30min", 5_400_000), ("PT5M", 300_000), ("pt0,5s", 500),
        ("P1DT1H", 90_000_000), ("1w", 604_800_000), ("P2W", 1_209_600_000), ("2 Hours", 7_200_000),
        ("1m30s500ms", 90_500), (".5h", 1_800_000), ("1.1s", 1_100), ("0.1ms", 1), ("0", 0),
    ],
)  # fmt: skip
def test_durations_are_accepted_in_common_spellings(text, ms):
    assert DURATION.convert(text, None, None) == ms


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["--after", "90"], "no unit; write 90s"),
        (["--after", "P1M"], "months and years vary"),
        (["--every", "1mo"], "months and years vary"),
        (["--every", "1M"], "minutes or months"),
        (["--after", "1h30"], "not a duration"),
        (["--after", "PT"], "not a duration"),
        (["--at", "1900000000"], "epoch seconds"),
        (["--at", "@1900000000.5"], "use 1900000000000"),
        (["--expires-at", "1900000000"], "epoch seconds"),
        (["--payload", "{'a': 1}"], "JSON is malformed.*byte 1"),
        (["--payload", "@absent.json"], "cannot read 'absent.json': No such file"),
        (["--schedule", '{"type": "daily"}'], "type: Invalid value 'daily'"),
    ],
)
def test_a_usage_error_names_the_cause_and_nothing_is_sent(kit, arguments, says):
    result, sent = create(kit, *arguments)
    assert (result.exit_code, sent) == (2, [])
    assert re.search(says, result.stderr), result.stderr


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_payload_comes_from_a_file_or_standard_input(kit, tmp_path, encoding):
    file = tmp_path / "payload.json"
    file.write_bytes('{"to": "Zoë"}\r\n'.encode(encoding))
    for name, stdin in ((f"@{file}", None), ("@-", file.read_bytes())):
        _, [body] = create(kit, "--payload", name, "--timeout-ms", "30s", stdin=stdin)
        assert body["payload"] == {"to": "Zoë"}


def test_surprising_cron_expression_prints_a_warning_to_stderr(kit):
    result, [_] = create(kit, "--cron", "0 9 30 * *", "--json")
    assert result.stderr.startswith("Warning: schedule.expression: a month without day 30")
    assert (result.exit_code, result.stdout[0]) == (0, "{")


def test_a_headers_file_may_have_a_byte_order_mark_and_comments(tmp_path):
    file = tmp_path / "headers"
    text = "# see: the wiki\r\nAuthorization: Bearer a#b\r\n\r\n  # old\r\n"
    file.write_bytes(text.encode("utf-8-sig"))
    assert read_headers(["X-A: 1"], file) == {"X-A": "1", "Authorization": "Bearer a#b"}
    file.write_text("# first\nBearer secret\n")
    with pytest.raises(ValueError, match="headers, line 2: expected a header") as caught:
        read_headers([], file)
    assert "secret" not in str(caught.value)
