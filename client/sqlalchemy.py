"""Timeball's tables as SQLAlchemy metadata, for Alembic and `create_all`."""

from typing import Any

import sqlalchemy as sa
from sqlalchemy.schema import conv

from timeball.client.outbox.table import require_dialect

__all__ = ["add_tables"]


def add_tables(metadata: sa.MetaData, dialect: str) -> None:
    """Add the tables of the outbox, `run.transaction` and fencing to your models' metadata.

    Alembic's autogenerate then creates those that are missing, and leaves the others alone. They
    equal what the `create_tables` functions make, whatever the metadata's schema and naming
    convention are. A table that the metadata already has is kept.

    Args:
        metadata: Such as `Base.metadata` or `db.metadata`.
        dialect: "postgresql" or "sqlite", which is also an engine's `name`.
    """
    require_dialect(dialect)
    is_sqlite = dialect == "sqlite"
    # The types must be those of `create_tables`, or Alembic would propose to alter the columns.
    int64 = sa.Integer() if is_sqlite else sa.BigInteger()

    def add(name: str, *parts: Any) -> None:
        if name not in metadata.tables:
            # Timeball's statements name no schema, so the metadata's default must not apply.
            sa.Table(name, metadata, *parts, schema=sa.BLANK_SCHEMA)

    def key(name: str, kind: Any, *default: Any) -> sa.Column[Any]:
        """SQLite reports a primary key without NOT NULL as nullable."""
        options: dict[str, Any] = {"nullable": is_sqlite, "autoincrement": bool(default)}
        return sa.Column(name, kind, *default, primary_key=True, **options)

    def written_at() -> sa.Column[Any]:
        now = "CAST(strftime('%s', 'now') AS INTEGER)" if is_sqlite else "now()"
        kind = sa.Integer() if is_sqlite else sa.DateTime(timezone=True)
        return _required("at", kind, server_default=sa.text(now))

    # SQLAlchemy does not see the UNIQUE of this column in SQLite, where only an index can be added.
    unique = conv("timeball_outbox_row_key_key")
    add(
        "timeball_outbox",
        key("id", int64) if is_sqlite else key("id", int64, sa.Identity()),
        _required("row_key", sa.String(32)),
        _required("state", sa.String(8)),
        _required("kind", sa.String(8)),
        _required("queue", sa.String(255)),
        _required("name", sa.String(255)),
        sa.Column("body", sa.LargeBinary()),
        sa.Column("result", sa.Text()),
        _required("changed_ms", sa.BigInteger()),
        sa.Index(unique, "row_key", unique=True)
        if is_sqlite
        else sa.UniqueConstraint("row_key", name=unique),
        # `conv` exempts a name from the metadata's naming convention.
        sa.Index(conv("timeball_outbox_state"), "state", "id"),
    )
    add(
        "timeball_outbox_relay",
        key("id", sa.Integer()),
        _required("holder", sa.String(255)),
        _required("seen_ms", sa.BigInteger()),
    )
    add("timeball_fences", key("resource", sa.Text()), _required("token", int64), written_at())
    add("timeball_effects", key("key", sa.Text()), written_at())
    add(
        "timeball_transactions",
        key("key", sa.Text()),
        _required("token", int64),
        _required("state", sa.Text()),
        _required("call_hash", int64),
        sa.Column("value", sa.LargeBinary()),
        written_at(),
    )


def _required(name: str, kind: Any, **options: Any) -> sa.Column[Any]:
    return sa.Column(name, kind, nullable=False, **options)
