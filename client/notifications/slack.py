"""Delivers notifications to a Slack-compatible incoming webhook.

The webhook's URL is its secret, so no error quotes it, nor a response that could.
"""

import os
import re
from collections.abc import Mapping

import aiohttp

from timeball.client.api.base import wall_ms
from timeball.client.messages import Notification
from timeball.client.notifications import formats
from timeball.client.runners.http_status import FATAL_STATUSES, outcome_of, retry_after
from timeball.client.runners.webhook import RequestBroken, parse_url
from timeball.client.transport.tls import verifying_context

SLACK_URL = "TIMEBALL_SLACK_URL"
TIMEOUT_S = 30.0
_RETRY_AFTER_MS = 30_000
_ERROR_CODE = re.compile(rb"[a-z]+(_[a-z]+)+")


class WebhookUnknown(Exception):
    """This worker has no URL for the webhook that a rule names. Another one may."""


class SlackPoster:
    """Posts to the URLs in `environ`. Raises ValueError, which quotes no URL."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._urls = {}
        for name, value in environ.items():
            if f"{name}_".startswith(f"{SLACK_URL}_") and value:
                try:
                    self._urls[name] = parse_url(value.strip())
                except ValueError:
                    raise ValueError(f"{name} must be an http(s) URL without a login") from None
        self.has_webhook = bool(self._urls)
        self._trust = verifying_context() if self._urls else True

    async def post(self, notification: Notification, webhook: str = "") -> None:
        """Post to the URL in `TIMEBALL_SLACK_URL`, or in `TIMEBALL_SLACK_URL_<WEBHOOK>`."""
        variable = f"{SLACK_URL}_{webhook.upper().replace('-', '_')}" if webhook else SLACK_URL
        if variable not in self._urls:
            raise WebhookUnknown(f"set {variable} in the environment of this worker")
        url = self._urls[variable]
        body: dict[str, object] = {"text": formats.slack_text(notification)}
        if (url.host or "").endswith(".slack.com"):  # Google Chat refuses a field that it lacks
            body |= {"parse": "none", "unfurl_links": False}
        try:
            async with (
                aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=TIMEOUT_S)) as session,
                session.post(url, json=body, ssl=self._trust, allow_redirects=False) as response,
            ):
                reply = await response.content.read(100)
        except (aiohttp.ClientError, OSError) as error:
            # The error's own text may quote the URL. The number of a TLS error is not an errno.
            is_errno = isinstance(error, OSError) and not isinstance(error, aiohttp.ClientSSLError)
            number = getattr(error, "errno", None) if is_errno else None
            why = os.strerror(number) if number and number > 0 else type(error).__name__
            raise RequestBroken(f"cannot post to {variable}: {why}") from None
        header = response.headers.get("Retry-After", "")
        outcome_of(
            response.status,
            # Only a bare error code is quoted, because any other body may repeat the URL.
            reply if _ERROR_CODE.fullmatch(reply) else b"",
            cut=False,
            retry_after_ms=retry_after(header, wall_ms(), _RETRY_AFTER_MS),
            # The real address may contain the webhook's secret.
            location="another address",
            fatal=FATAL_STATUSES,
        )
