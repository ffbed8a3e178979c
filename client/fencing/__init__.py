"""Helpers that enforce fencing tokens and idempotency keys in your own database.

A worker may be paused for longer than its lease, and resume in the middle of a write while another
worker holds the execution. The cluster rejects its report, but only the database can reject its
write. Every lease has a higher token than all earlier ones, so the database records the highest
token that it has seen and rejects lower ones:

    from timeball.client.fencing import StaleToken, sqlite      # or postgres

    with sqlite.fenced(connection, "report-7", execution.token):
        connection.execute("UPDATE reports SET …")              # StaleToken if a newer one wrote

`once` is for side effects that a later attempt must not repeat either:

    with sqlite.once(connection, execution.idempotency_key) as first:
        if first:
            connection.execute("INSERT INTO payments …")

Both write a marker row in the same transaction as the block's writes. `create_tables` and `forget`
also create and clean the table of `run.transaction`.
"""

from timeball.client.fencing.stale import StaleToken, check

__all__ = ["StaleToken", "check"]
