"""The application's database rejects the writes of a stale lease."""

from mutants.mutant import Mutant

SQLITE = "client/fencing/sqlite.py"
POSTGRES = "client/fencing/postgres.py"
METHODS = "client/durable/methods"
ROW = f"{METHODS}/transactions/rows.py::Row"

RULES = (
    Mutant(
        "sqlite-writes-after-the-commit",
        "A block that has ended the mark's transaction writes nothing more.",
        f"{SQLITE}::_guard",
        "connection.interrupt()",
        "pass",
        ["test_stale_write_after_a_commit_in_a_fenced_block_is_rejected"],
    ),
    Mutant(
        "postgres-blocks-share-a-transaction",
        "Concurrent blocks do not share a connection.",
        f"{POSTGRES}::_exclusive",
        "owner != me",
        "False",
        ["test_a_second_task_on_the_same_connection_is_refused"],
    ),
    Mutant(
        "postgres-commits-an-aborted-transaction",
        "A block whose transaction was aborted does not end normally.",
        f"{POSTGRES}::_transaction",
        "with _explained(name):\n                    cursor.execute(_RELEASE)",
        "pass",
        ["test_a_block_that_swallows_a_database_error_raises"],
    ),
    Mutant(
        "transaction-ignores-its-token",
        "An older lease cannot commit a transaction that has failed in a newer one.",
        f"{ROW}.take",
        "self.token,",
        "2**62,",
        ["test_older_lease_cannot_commit_what_a_newer_one_has_declined"],
    ),
)
