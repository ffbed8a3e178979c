"""Ready-made handlers that run a shell command or call a webhook for each execution."""

from timeball.client.runners.command import CommandRunner
from timeball.client.runners.webhook import WebhookRunner

__all__ = ["CommandRunner", "WebhookRunner"]
