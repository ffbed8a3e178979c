"""The row of a call in `timeball_transactions`, a table that `client.fencing` creates and cleans.

    open     the function is running; others see this only if the function has committed by itself
    done     the function's writes are committed, and the row has its value
    failed   nothing is committed, and no lease with a lower token may try again

Each transaction begins by writing the row, so it waits for any other transaction of the same call.
"""

from typing import Literal, NamedTuple

import msgspec

from timeball.client.durable.errors import CheckpointError, CheckpointMismatch
from timeball.client.durable.methods.transactions.databases import Transaction
from timeball.client.durable.record.calls import Fields
from timeball.client.errors import LeaseLost
from timeball.client.runtime.sqlstate import sqlstate_of

# Only a failed row is taken over. The token lets a lease try again, and bars older ones.
_TAKE = (
    "INSERT INTO timeball_transactions AS t (key, token, state, call_hash) VALUES (?, ?, ?, ?) "
    "ON CONFLICT (key) DO UPDATE SET token = excluded.token, state = excluded.state, "
    "call_hash = excluded.call_hash, at = excluded.at "
    "WHERE t.state = 'failed' AND t.token <= excluded.token RETURNING 1"
)
_READ = "SELECT state, call_hash, value FROM timeball_transactions WHERE key = ?"
_FINISH = "UPDATE timeball_transactions SET state = 'done', value = ? WHERE key = ?"
_SAVEPOINT = "SAVEPOINT timeball_transaction"
"""PostgreSQL refuses it in autocommit mode. Its release fails if the transaction has ended."""
_NO_SAVEPOINT = ("25P01", "3B001")


class Row(NamedTuple):
    """The row of one call, as one lease writes it."""

    name: str
    key: str
    token: int
    call_hash: int

    async def take(
        self, transaction: Transaction, state: Literal["open", "failed"]
    ) -> Fields | None:
        """Give the row this state, or else return the checkpoint that it has committed."""
        # `finish` releases this savepoint, to prove that the transaction is still the same.
        await transaction.execute(_SAVEPOINT, ())
        if await transaction.execute(_TAKE, (self.key, self.token, state, self.call_hash)):
            return None
        [(found, call_hash, value)] = await transaction.execute(_READ, (self.key,))
        if found == "failed":
            raise LeaseLost(f"a later attempt has tried transaction {self.name!r}")
        if found == "open":
            raise self._ended_early()
        # A call inside `run.unchecked()` has the hash 0, which matches any other.
        if call_hash and self.call_hash and call_hash != self.call_hash:
            raise CheckpointMismatch(
                f"transaction {self.name!r} has committed with another function or other "
                "arguments. Get its arguments from a checkpoint. If the difference does not "
                "matter, make the call inside `with run.unchecked():`"
            )
        return {"value": msgspec.msgpack.decode(value)}

    async def finish(self, transaction: Transaction, fields: Fields) -> None:
        """Add the function's value to the transaction that has opened the row."""
        try:
            # This fails if the function has ended the transaction by itself.
            await transaction.execute(f"RELEASE {_SAVEPOINT}", ())
        except Exception as error:
            # SQLite has no SQLSTATE, so its message is matched.
            if sqlstate_of(error) in _NO_SAVEPOINT or "no such savepoint" in str(error):
                raise self._ended_early() from error
            raise
        await transaction.execute(_FINISH, (msgspec.msgpack.encode(fields["value"]), self.key))

    def _ended_early(self) -> CheckpointError:
        return CheckpointError(
            f"the function of transaction {self.name!r} has committed or rolled back by itself, so "
            "a retry could repeat its writes. Remove that from the function, undo its writes, "
            f"delete the key {self.key!r} from timeball_transactions, and replay the execution"
        )
