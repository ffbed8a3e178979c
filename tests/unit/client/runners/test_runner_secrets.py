"""A runner reports none of its own secrets, even if its server or its command repeats them."""

import asyncio
import html
import json
import re
from urllib.parse import quote

import pytest

from timeball.client import ExecutionContext
from timeball.client.handlers.outcomes import failed
from timeball.client.messages import MAX_ATTEMPT_OUTPUT, Delivery
from timeball.client.runners import CommandRunner, WebhookRunner
from timeball.client.runners.attempt import MAX_OUTPUT_BYTES
from timeball.client.runners.command import MAX_QUOTED_CHARACTERS, CommandFailed

# Each secret has "zq" at both ends, so that a part of one is noticed too.
TARGET = "/hooks/zq-path-zq?format=json&code=zq/qu%2Bery%3Dzq&token=zq-token-zq"
HEADERS = {"Authorization": "Bearer zq-bearer-zq", "Cookie": "a=1; session=zq-cookie-zq"}


def context() -> ExecutionContext:
    values = {
        "execution_id": "7-1", "job_id": "7", "queue": "mail", "token": 123_456_789, "attempt": 1,
        "max_attempts": 5, "nominal_ms": 1, "due_ms": 1, "lease_ms": 10_000, "timeout_ms": 0,
        "idempotency_key": "k", "payload": None,
    }  # fmt: skip
    return ExecutionContext(Delivery(**values))


def response(status, body="", header="X: y"):
    return f"HTTP/1.1 {status} X\r\n{header}\r\nContent-Length: {len(body)}\r\n\r\n{body}"


async def post(reply, target=TARGET):
    """Return the result of a webhook that sends `reply`, or the report of its failure."""

    async def respond(reader, writer):
        await reader.readuntil(b"null")
        writer.write(reply.encode())
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}{target}"
        async with WebhookRunner(url, most=1, extra_headers=HEADERS) as runner:
            try:
                return await runner(context())
            except Exception as error:  # noqa: BLE001
                return failed(error)


ECHOES = {
    "as it is": response(404, f"Cannot POST {TARGET}"),
    "in HTML": response(400, html.escape(TARGET)),
    "in PHP's JSON": response(503, json.dumps(TARGET).replace("/", r"\/")),
    "decoded": response(401, "unknown: zq-path-zq, zq/qu+ery=zq, zq-token-zq"),
    "headers": response(401, f"{HEADERS}: zq-bearer-zq and zq-cookie-zq have expired"),
    "redirect": response(302, header=f"Location: /login?next={quote(TARGET, safe='')}"),
    "snooze": response(200, header=f"Timeball-Snooze-Ms: {TARGET}"),
    "no HTTP": f"what is {TARGET}?\r\n\r\n",
    "start of the quote": response(500, "zq-token-zq" + "x" * 995),
    "end of a long body": response(500, "x" * (MAX_OUTPUT_BYTES - 8) + "zq-token-zq"),
}


@pytest.mark.parametrize("echo", ECHOES)
async def test_failure_of_a_webhook_has_no_part_of_its_url_or_headers(echo):
    failure = await post(ECHOES[echo])
    assert "zq" not in failure.message + failure.backtrace
    assert "***" in failure.message


async def test_failure_of_a_webhook_keeps_the_plain_words_of_its_url():
    text = "no such format: table invoices is locked; see /docs"
    failure = await post(response(500, text), "/invoices?format=csv")
    assert failure.message == f"status 500: {text}"


async def test_result_of_a_webhook_loses_only_its_credentials():
    data = {"next": "/hooks/zq-path-zq?format=json", "n": 1}
    echo = {"url": "/x?token=zq-token-zq", "authorization": "Bearer zq-bearer-zq"}
    result = await post(response(200, json.dumps(data | echo)))
    assert result == data | {"url": "/x?token=***", "authorization": "Bearer ***"}


async def test_result_of_a_webhook_keeps_what_only_begins_like_a_credential():
    # All tokens of one issuer begin alike.
    start = "eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9.eyJ"
    data = {"download": f"https://a.test/report?token={start}1cmwiOjF9.c2ln", "log": "eyJhbGci..."}
    target = f"/export?token={start}yb2xlIjoxfQ.b3du"
    assert await post(response(200, json.dumps(data)), target) == data


async def test_result_of_a_webhook_keeps_a_word_that_is_too_short_for_a_credential(monkeypatch):
    monkeypatch.setitem(HEADERS, "Authorization", "Bearer test")
    assert await post(response(200, '{"mode": "test"}')) == {"mode": "test"}


async def test_cut_result_of_a_webhook_has_no_start_of_a_credential():
    assert "zq" not in await post(response(200, "x" * (MAX_OUTPUT_BYTES - 8) + "zq-token-zq"))


@pytest.mark.parametrize("url", ["htps://a/?token=zq", "https://a/?token=zq#b"])
def test_refusal_of_a_url_does_not_quote_it(url):
    with pytest.raises(ValueError, match="URL") as raised:
        WebhookRunner(url, most=1)
    assert "zq" not in str(raised.value)


async def test_error_and_output_of_a_command_have_no_credentials(monkeypatch):
    monkeypatch.setenv("DATABASE_URL", "postgres://ann:zq-login-zq@db/shop")
    monkeypatch.setenv("REGION", "europe-west")
    url = "https://a.test/hooks/zq0123456789abcdefghzq?day=2026-01-05&api_key=zq-query-zq"
    command = f"set -x; : '{url}' $DATABASE_URL $TIMEBALL_API_KEY $REGION $TIMEBALL_TOKEN; exit 1"
    run = context()
    with pytest.raises(CommandFailed) as raised:
        await CommandRunner(command, extra_env={"TIMEBALL_API_KEY": "tb_zq_key_zq"})(run)
    for text in (str(raised.value), run.output.text()):
        assert "https://a.test/hooks/***?day=2026-01-05&api_key=***" in text
        assert "postgres://ann:***@db/shop *** europe-west 123456789" in text


@pytest.mark.parametrize(
    "url",
    [
        "mongodb://ann:zq-login-zq@db1:27017,db2:27017/shop",
        "amqp://mq1/shop;amqp://ann:zq-login-zq@mq2/shop",
        "postgres://ann:zq-[login]-zq@db/shop",
        "postgres://ann:zq%2flogin%2fzq@db/shop",
        "postgres://db1:5432,db2:5432/shop?user=ann&password=zq%2flogin%2fzq",
    ],
)
async def test_output_of_a_command_has_no_password_of_a_url_that_is_not_for_the_web(url):
    run = context()
    await CommandRunner('echo "$DATABASE_URL"', extra_env={"DATABASE_URL": url})(run)
    assert run.output.text().strip() == re.sub(r"zq.*zq", "***", url)


async def test_output_of_a_command_keeps_the_long_names_in_urls():
    variables = {"REPOSITORY": "https://a.test/acme/billing-reconciliation-service"}
    url = "https://a.test/api/generate_monthly_invoices"
    command = f"echo 'no /srv/billing-reconciliation-service/x for {url}' >&2; exit 1"
    with pytest.raises(CommandFailed, match=f"/srv/billing-reconciliation-service/x for {url}"):
        await CommandRunner(command, extra_env=variables)(context())


@pytest.mark.parametrize("kept", [MAX_QUOTED_CHARACTERS, MAX_ATTEMPT_OUTPUT])
async def test_cut_output_of_a_command_has_no_end_of_a_credential(kept):
    command = f"printf %s $A_TOKEN {'x' * (kept - 20)} >&2; exit 1"
    run = context()
    with pytest.raises(CommandFailed) as raised:
        await CommandRunner(command, extra_env={"A_TOKEN": "0123456789abcdefghijklmnopzq"})(run)
    assert "zq" not in str(raised.value) + run.output.text()


async def test_result_of_a_command_is_what_it_prints():
    runner = CommandRunner("echo $A_TOKEN", extra_env={"A_TOKEN": "zq-token-zq"})
    assert await runner(context()) == "zq-token-zq"
