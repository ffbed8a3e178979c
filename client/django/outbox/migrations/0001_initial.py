"""Creates the outbox's tables."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """The first version of the tables."""

    initial = True
    # Writers and relays use these tables by plain SQL, so the names must match those in
    # `client/outbox/table.py`.
    operations = (
        migrations.CreateModel(
            name="Row",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("row_key", models.CharField(max_length=32)),
                ("state", models.CharField(max_length=8)),
                ("kind", models.CharField(max_length=8)),
                ("queue", models.CharField(max_length=255)),
                ("name", models.CharField(max_length=255)),
                ("body", models.BinaryField(null=True)),
                ("result", models.TextField(null=True)),
                ("changed_ms", models.BigIntegerField()),
            ],
            options={
                "db_table": "timeball_outbox",
                "default_permissions": (),
                "indexes": [models.Index(fields=["state", "id"], name="timeball_outbox_state")],
                "constraints": [
                    models.UniqueConstraint(fields=["row_key"], name="timeball_outbox_key")
                ],
            },
        ),
        migrations.CreateModel(
            name="Relay",
            fields=[
                ("id", models.IntegerField(primary_key=True, serialize=False)),
                ("holder", models.CharField(max_length=255)),
                ("seen_ms", models.BigIntegerField()),
            ],
            options={"db_table": "timeball_outbox_relay", "default_permissions": ()},
        ),
    )
