"""The tables of `timeball.client.outbox.table`, which alone changes their rows."""

from typing import Any

from django.db import models


class Row(models.Model):
    """A job or workflow that was enqueued in a transaction."""

    id: Any = models.BigAutoField(primary_key=True)
    row_key: Any = models.CharField(max_length=32)
    state: Any = models.CharField(max_length=8)
    kind: Any = models.CharField(max_length=8)
    queue: Any = models.CharField(max_length=255)
    name: Any = models.CharField(max_length=255)
    body: Any = models.BinaryField(null=True)
    result: Any = models.TextField(null=True)
    changed_ms: Any = models.BigIntegerField()

    class Meta:
        db_table = "timeball_outbox"
        default_permissions = ()
        indexes = (models.Index(fields=["state", "id"], name="timeball_outbox_state"),)
        constraints = (models.UniqueConstraint(fields=["row_key"], name="timeball_outbox_key"),)


class Relay(models.Model):
    """The one row that says which worker relays."""

    id: Any = models.IntegerField(primary_key=True)
    holder: Any = models.CharField(max_length=255)
    seen_ms: Any = models.BigIntegerField()

    class Meta:
        db_table = "timeball_outbox_relay"
        default_permissions = ()
