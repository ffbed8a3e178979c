"""Ready-made tasks that deliver notifications by mail, or to a Slack-compatible webhook."""

import os
from collections.abc import Mapping
from typing import Any

from timeball.client.messages import MAIL_TASK, NOTIFICATION_QUEUE, SLACK_TASK
from timeball.client.notifications.mail import SMTP_URL, Mailer
from timeball.client.notifications.slack import SLACK_URL, SlackPoster
from timeball.client.tasks.definition import Task

__all__ = ["delivery_tasks"]


def delivery_tasks(
    queue: str = NOTIFICATION_QUEUE, environ: Mapping[str, str] = os.environ
) -> list[Task[..., Any]]:
    """Return the tasks that `timeball notify worker` runs, for a worker of your own.

    The mail task needs `TIMEBALL_SMTP_URL` in `environ`, and the Slack task `TIMEBALL_SLACK_URL`.

    Raises:
        ValueError: Neither is set, or a setting is invalid. The message quotes no secret.
    """
    tasks: list[Task[..., Any]] = []
    if environ.get(SMTP_URL):
        tasks.append(Task(Mailer(environ).send, name=MAIL_TASK, options={"queue": queue}))
    slack = SlackPoster(environ)
    if slack.has_webhook:
        tasks.append(Task(slack.post, name=SLACK_TASK, options={"queue": queue}))
    if not tasks:
        raise ValueError(
            f"set {SMTP_URL} to a mail server such as smtp://mail.example.com:587, or {SLACK_URL}"
            " to a webhook"
        )
    return tasks
