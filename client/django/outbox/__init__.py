"""The Django application that gives a project an outbox; see docs/guides/outbox.md."""

from timeball.client.outbox.outbox import django_outboxes as outboxes

__all__ = ["outboxes"]
