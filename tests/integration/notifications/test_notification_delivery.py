"""The mail and Slack tasks, against real servers."""

import asyncio
import re
import smtplib
import socket
import traceback
from datetime import timedelta

import msgspec
import pytest
from aiohttp import web
from click.testing import CliRunner

from support.api_keys import ADMIN, DEVELOPER, real_worker
from support.real_clusters import RealCluster
from timeball.client import (
    NonRetryable,
    Notification,
    NotificationCondition,
    NotificationExample,
    NotificationJob,
    Retry,
    RetryLater,
    Worker,
)
from timeball.client.cli import main
from timeball.client.notifications import delivery_tasks, formats
from timeball.client.notifications.mail import MailNotSent, MailRefused
from timeball.client.runners.job_command import JobCommandRunner
from timeball.client.testing import VirtualCluster

pytestmark = pytest.mark.slow

MARKUP = (
    "<!channel> @here <https://other.test|click> [x](https://other.test) `*b*`"
    " <script>x</script> =?utf-8?q?a=0ABcc:_b@other.test?=\r\nBcc: c@other.test\n.\n é"
)
NOTIFICATION = Notification(
    id="r.1",
    rule="r",
    cluster="test",
    condition="job_died",
    status="firing",
    title=f"3 jobs died: {MARKUP}",
    count=3,
    total=3,
    since="2030-01-01T00:00:00Z",
    examples=(
        NotificationExample(
            name=MARKUP, id="1-2", error_type="E", message=MARKUP, output=MARKUP,
            url="https://jobs.test/ui/#/executions/1-2",
        ),
    ),
    url="https://jobs.test/ui/#/dead?queue=a&task=b",
)  # fmt: skip


async def mail(environ, to=("ops@example.com",)):
    (task,) = delivery_tasks(environ=environ)
    await asyncio.to_thread(task, NOTIFICATION, list(to))


async def post(url, **arguments):
    (task,) = delivery_tasks(environ={"TIMEBALL_SLACK_URL": url, "TIMEBALL_SLACK_URL_ON_CALL": url})
    await task(NOTIFICATION, **arguments)


def shown(caught):
    return "".join(traceback.format_exception(caught.value))


async def test_names_and_errors_stay_text_in_mail_headers_and_html(smtp):
    await mail(smtp.environ("starttls"))
    await mail(smtp.environ("tls"))
    await mail({"TIMEBALL_SMTP_URL": smtp.environ("plain")["TIMEBALL_SMTP_URL"]})
    assert smtp.recipients == [["ops@example.com"]] * 3
    message = smtp.messages[0]
    assert message["Message-ID"] == smtp.messages[1]["Message-ID"]
    assert "Bcc" not in message
    assert message["Subject"].startswith("[test] 3 jobs died: <!channel> @here")
    assert "q?a=0ABcc:_b@other.test?=\\r\\nBcc" in message["Subject"]
    html = message.get_body(("html",)).get_content()
    assert set(re.findall(r"<([\w!]+)", html)) == {"h3", "p", "b", "a", "br", "pre"}
    assert "&lt;script&gt;" in html
    text = message.get_body(("plain",)).get_content()
    assert "\n    Bcc: c@other.test" in text
    assert "And 2 more." in text
    assert NOTIFICATION.url in text


async def test_mail_is_not_sent_without_verified_encryption_or_with_a_wrong_login(smtp):
    for environ, reason in (
        (smtp.environ("plain"), "STARTTLS extension not supported"),
        (smtp.environ("starttls") | {"TIMEBALL_SMTP_CA_FILE": ""}, "CERTIFICATE_VERIFY_FAILED"),
        (smtp.environ("tls") | {"TIMEBALL_SMTP_CA_FILE": ""}, "CERTIFICATE_VERIFY_FAILED"),
        (smtp.environ("tls") | {"TIMEBALL_SMTP_PASSWORD": "guess"}, "refused the login"),
    ):
        with pytest.raises(MailNotSent, match=reason) as caught:
            await mail(environ)
        assert environ["TIMEBALL_SMTP_PASSWORD"] not in shown(caught)
    assert smtp.messages == []


async def test_refused_recipient_fails_the_job_and_only_a_temporary_refusal_is_retried(smtp):
    smtp.refusals = {"gone@example.com": "550 no such user", "full@example.com": "452 later"}
    with pytest.raises(MailRefused, match=r"gone@example\.com: 550 no such user"):
        await mail(smtp.environ("tls"), ["ops@example.com", "gone@example.com"])
    with pytest.raises(MailNotSent, match="452 later"):
        await mail(smtp.environ("tls"), ["full@example.com"])
    assert smtp.recipients == [["ops@example.com"]]


async def test_only_a_refused_recipient_is_retried(smtp):
    smtp.refusals = {"full@example.com": "452 mailbox full", "many@example.com": "552 too many"}
    (send,) = delivery_tasks(environ=smtp.environ("tls"))
    slowly = send.with_options(retry=Retry(backoff="fixed", initial_ms=10_000, jitter_pct=0))
    async with VirtualCluster(tasks=[send], patience_s=60) as cluster:
        job = await slowly.submit(
            cluster.client(), NOTIFICATION, ["ops@example.com", *smtp.refusals]
        )
        await cluster.advance(seconds=15)
        for address in list(smtp.refusals):
            del smtp.refusals[address]
            await cluster.advance(seconds=10)
        assert smtp.recipients == [["ops@example.com"], ["full@example.com"], ["many@example.com"]]
        await job.result()


async def test_the_reply_to_a_mail_is_awaited_for_ten_minutes(smtp, monkeypatch):
    send_data, timeouts_s = smtplib.SMTP.data, []

    def observed(server, message):
        timeouts_s.append(server.sock.gettimeout())
        return send_data(server, message)

    monkeypatch.setattr(smtplib.SMTP, "data", observed)
    await mail(smtp.environ("starttls"))
    assert timeouts_s == [600]
    assert NotificationJob().timeout_ms > 600_000


async def test_mail_job_whose_timeout_ends_before_that_wait_gets_a_warning(smtp, caplog):
    (send,) = delivery_tasks(environ=smtp.environ("tls"))
    async with VirtualCluster(tasks=[send], patience_s=60) as cluster:
        for timeout_ms in (300_000, NotificationJob().timeout_ms, None):
            limited = send.with_options(timeout_ms=timeout_ms)
            job = await limited.submit(cluster.client(), NOTIFICATION, ["ops@example.com"])
            await job.result()
    [warning] = [each for each in caplog.messages if "twice" in each]
    assert "rule 'r'" in warning
    assert "300000" in warning


@pytest.mark.parametrize(
    ("host", "name"),
    [("3f2a9c1b", "[127.0.0.1]"), ("a_b.test", "[127.0.0.1]"), ("web-1.test", "web-1.test")],
)
async def test_the_ehlo_name_is_a_domain_or_an_address_literal(smtp, monkeypatch, host, name):
    monkeypatch.setattr(socket, "gethostname", lambda: host)
    await mail(smtp.environ("starttls"))
    assert smtp.client_names == [name]


@pytest.mark.parametrize(
    ("text", "url", "examples"),
    [
        ("HTTPSConnectionPool(host='api.test', port=443): Max retries exceeded " * 5, "", 5),
        ("&<😀" * 200, "", 1),
        ("x" * 400, "é" * 500, 0),
    ],
    ids=["errors", "escapes", "links"],
)
async def test_a_chat_message_fits_every_service(webhook, text, url, examples):
    url = f"https://jobs.test/ui/{url}"
    example = NotificationExample(
        name="shop.sync",
        id="1-2",
        arguments=text,
        error_type="ConnectionError",
        message=text,
        url=url,
    )
    notification = msgspec.structs.replace(
        NOTIFICATION, count=10, examples=(example,) * 10, url=url
    )
    assert len(formats.slack_text(notification)) <= 2_000
    (task,) = delivery_tasks(environ={"TIMEBALL_SLACK_URL": webhook.url})
    await task(notification)
    assert webhook.texts[0].startswith("*3 jobs died")
    assert webhook.texts[0].count("ConnectionError") >= examples


async def test_names_and_errors_stay_text_in_slack_markup(webhook):
    await post(webhook.url, webhook="on-call")
    title, example, *_ = lines = webhook.texts[0].split("\n")
    assert (title, len(lines), example.count("`")) == ("*3 jobs died*", 5, 4)
    assert re.findall(r"<[^>]*>", webhook.texts[0]) == [
        "<https://jobs.test/ui/#/executions/1-2|1-2>",
        "<https://jobs.test/ui/#/dead?queue=a&amp;task=b|Open in Timeball>",
    ]
    assert "&lt;!channel&gt;" in example
    assert not re.search(r"@here|://other|\]\(", example)


@pytest.mark.parametrize(("after_s", "delay_s"), [(1, 10), (20, 20)])
async def test_retry_after_lengthens_the_retries_of_a_notification_but_never_shortens_them(
    webhook, after_s, delay_s
):
    busy = {"status": 429, "headers": {"Retry-After": str(after_s)}}
    webhook.responses += [web.Response(**busy) for _ in range(3)]
    (task,) = delivery_tasks(environ={"TIMEBALL_SLACK_URL": webhook.url})
    async with VirtualCluster() as cluster:

        async def in_real_time(context, call_next):
            with cluster.elsewhere():
                return await call_next(context)

        client = cluster.client()
        retry = Retry(max_attempts=4, backoff="fixed", initial_ms=10_000, jitter_pct=0)
        condition, job = NotificationCondition("job_died"), NotificationJob(task.name, retry=retry)
        await client.put_notification_rule("chat", condition, job)
        await client.send_test_notification("chat")
        async with Worker(client, tasks=[task], middleware=[in_real_time]):
            took = await cluster.run_until_idle()
    assert len(webhook.texts) == 1
    assert took // timedelta(seconds=1) == 3 * delay_s


async def test_webhook_failure_is_retried_as_asked_and_never_quotes_the_url(webhook):
    webhook.responses += [
        web.Response(status=429, headers={"Retry-After": "7"}),
        web.Response(status=410, text="channel_is_archived"),
        web.Response(status=302, text=webhook.url, headers={"Location": webhook.url}),
    ]
    with pytest.raises(RetryLater) as busy:
        await post(webhook.url)
    assert busy.value.after_ms == 7_000
    with pytest.raises(NonRetryable, match="channel_is_archived"):
        await post(webhook.url)
    for url in (webhook.url, webhook.url.replace("http:", "https:")):
        with pytest.raises(Exception, match=r"status 302|cannot post") as caught:
            await post(url)
        assert "secret-token" not in shown(caught)
    with pytest.raises(Exception, match="set TIMEBALL_SLACK_URL_OTHER"):
        await post(webhook.url, webhook="other")


def test_invalid_delivery_settings_are_refused_without_quoting_them():
    login = {"TIMEBALL_SMTP_USER": "u", "TIMEBALL_SMTP_PASSWORD": "hunter2"}
    for environ in (
        {},
        {"TIMEBALL_SMTP_URL": "smtp://u:hunter2@mail.test"},
        {"TIMEBALL_SMTP_URL": "mail.test:587"},
        {"TIMEBALL_SMTP_URL": "smtp+insecure://mail.test", **login},
        {"TIMEBALL_SLACK_URL": "hooks.test/hunter2"},
    ):
        with pytest.raises(ValueError, match="TIMEBALL_S") as caught:
            delivery_tasks(environ=environ)
        assert "hunter2" not in shown(caught)


@pytest.fixture
async def node(tmp_path):
    async with RealCluster.in_directory(tmp_path, names=["a"]) as cluster:
        yield cluster


async def test_failed_command_of_a_crontab_is_mailed_with_its_output(node, smtp, tmp_path):
    crontab = tmp_path / "mailed.cron"
    crontab.write_text(
        "MAILTO=ops@example.com\nSHELL=/bin/sh\nDB_PASSWORD=hunter2\n"
        "@yearly expr 6 \\* 7; echo $SHELL: login $DB_PASSWORD >&2; exit 3\n"
    )
    words = ["schedule", "import", str(crontab), "--queue", "mailed", "--mail-via", "mailed-out"]
    env = ADMIN.variables(node.urls) | {"TZ": "UTC"}  # MAILTO becomes a rule
    assert (await asyncio.to_thread(CliRunner().invoke, main, words, env=env)).exit_code == 0
    commands = JobCommandRunner()
    tasks = [commands.task("mailed"), *delivery_tasks("mailed-out", smtp.environ("tls"))]
    async with (
        DEVELOPER.client(node.urls) as client,
        real_worker(client, tasks=tasks, tags=commands.tags),
    ):
        (view,) = [one async for one in client.schedules(queue="mailed", consistency="strong")]
        await client.trigger_job(view.job_id)
        while not smtp.messages:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    text = smtp.messages[0].get_body(("plain",)).get_content()
    assert "CommandFailed: exit code 3" in text
    assert "    42" in text.splitlines()
    assert "    /bin/sh: login ***" in text.splitlines()
    assert "hunter2" not in text
