"""Renders a notification as plain text, HTML and Slack markup.

Names, errors and output come from jobs, so each format escapes every field.
"""

import re
from collections.abc import Iterator
from html import escape
from urllib.parse import quote

from timeball.client.messages import Notification, NotificationExample, clip
from timeball.client.runtime.logs import printable

_MAX_CHAT_MESSAGE = 1_900
"""In UTF-16 code units. Discord has the lowest limit, 2,000, and rewrites the links first."""
_CHAT_LAYOUTS = ((5, 300), (5, 200), (5, 120), (4, 120), (3, 120), (2, 120), (1, 120), (0, 120))
"""The number of examples and the length of each text. The first layout that fits is used."""
_SLACK_ACTIVE = re.compile(r"(?<=@)|(?<=:)(?=//)|(?<=www)(?=\.)|(?<=\])(?=\()", re.IGNORECASE)
"""Where a mention or a link begins, also in Mattermost, Rocket.Chat and Discord."""


def subject(notification: Notification) -> str:
    """Return one line for a mail header, in which nothing reads as an encoded word."""
    line = printable(f"[{notification.cluster}] {notification.title}")
    return clip(line.replace("=?", "= ?"), 200)


def plain_text(notification: Notification) -> str:
    """Render the body of a mail. A job's own lines are indented."""
    lines = [printable(notification.title), ""]
    for example in notification.examples:
        lines.append(printable(_name(example)) + _similar(example))
        lines += [f"  {label}: {printable(value)}" for label, value in _details(example)]
        for block in filter(None, (_error(example), example.output)):
            lines += [f"    {line}" for line in _lines(block)]
        if link := _link(example.url):
            lines.append(f"  {link}")
        lines.append("")
    lines += [*map(printable, _remarks(notification)), _link(notification.url)]
    return "\n".join(lines).rstrip() + "\n"


def html(notification: Notification) -> str:
    """Render the body of a mail as HTML."""

    def text(value: str) -> str:
        return escape(printable(value))

    parts = [f"<h3>{text(notification.title)}</h3>"]
    for example in notification.examples:
        name = text(_name(example))
        if link := _link(example.url):
            name = f'<a href="{escape(link)}">{name}</a>'
        details = "".join(f"<br>{label}: {text(value)}" for label, value in _details(example))
        parts.append(f"<p><b>{name}</b>{_similar(example)}{details}</p>")
        for block in filter(None, (_error(example), example.output)):
            lines = escape("\n".join(_lines(block)))
            parts.append(f'<pre style="white-space: pre-wrap">{lines}</pre>')
    parts += [f"<p>{text(remark)}</p>" for remark in _remarks(notification)]
    if link := _link(notification.url):
        parts.append(f'<p><a href="{escape(link)}">Open in Timeball</a></p>')
    return "\n".join(parts)


def slack_text(notification: Notification) -> str:
    """Render a chat message that every service accepts, with one line for each example."""
    for shown, width in _CHAT_LAYOUTS:
        text = _slack_message(notification, shown, width)
        if len(text.encode("utf-16-le", "replace")) // 2 <= _MAX_CHAT_MESSAGE:
            return text
    return f"*{_slack(notification.title, 300)}*"


def _slack_message(notification: Notification, shown: int, width: int) -> str:
    examples = notification.examples[:shown]
    # After the colon, the node's title lists the examples' names, which get their own lines here.
    title = notification.title.partition(": ")[0] if notification.examples else notification.title
    lines = [f"*{_slack(title, width)}*"]
    for example in examples:
        texts = (_name(example), example.arguments, _error(example))
        quoted = " ".join(f"`{_slack(each, width)}`" for each in texts if each)
        label = _slack(example.id, width)
        link = _slack_link(example.url, label or "details") or label
        lines.append(f"• {quoted}{_similar(example)} {link}")
    lines += [_slack(remark, width) for remark in _remarks(notification, shown)]
    return "\n".join([*lines, _slack_link(notification.url, "Open in Timeball")]).rstrip()


def _slack(text: str, width: int) -> str:
    """Keep text on one line, within its code span, and free of mentions and links."""
    line = printable(" ".join(text.split())).replace("`", "'")
    line = clip(line, width)
    # A zero-width space breaks the mention or link, and the text looks the same.
    return escape(_SLACK_ACTIVE.sub("\u200b", line), quote=False)


def _slack_link(url: str, label: str) -> str:
    link = _link(url)
    return f"<{escape(link, quote=False)}|{label}>" if link else ""


def _link(url: str) -> str:
    # A rule's author chooses the URL. Quoting also removes "|" and ">", which would end a Slack
    # link.
    return quote(url, safe=":/?#[]&=%+") if url.startswith(("http://", "https://")) else ""


def _lines(block: str) -> Iterator[str]:
    return (printable(line.expandtabs()) for line in block.splitlines())


def _name(example: NotificationExample) -> str:
    return example.given_name or example.name


def _similar(example: NotificationExample) -> str:
    return f" (and {example.count - 1:,} more like it)" if example.count > 1 else ""


def _error(example: NotificationExample) -> str:
    return ": ".join(filter(None, (example.error_type, example.message)))


def _details(example: NotificationExample) -> list[tuple[str, str]]:
    fields = ("name", "id", "queue", "task", "arguments")
    values = [(field, getattr(example, field)) for field in fields]
    return [(field, value) for field, value in values if value and value != _name(example)]


def _remarks(notification: Notification, shown: int | None = None) -> Iterator[str]:
    if (rest := notification.count - sum(e.count for e in notification.examples[:shown])) > 0:
        yield f"And {rest:,} more."
    if notification.cleared:
        yield f"Fine again: {', '.join(notification.cleared)}."
    if notification.status == "firing" and notification.total > notification.count:
        yield f"{notification.total:,} in all since {notification.since}."
    yield f"Rule {notification.rule} of cluster {notification.cluster}."
