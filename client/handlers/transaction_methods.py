"""`run.transaction` and `run.sync.transaction`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, TypeVar, overload

from timeball.client.handlers.durable_state import HasDurableState

P = ParamSpec("P")
T = TypeVar("T")
KEY_PREFIX_NOTE = "prefix of transaction keys"
"""In the notes of a context on a test cluster; see `testing.transaction_keys`."""


# Execution ids repeat in every test. Without a prefix, tests that share a database would skip their
# writes and get an earlier test's value.
def call_with_key_prefix(prefix: str, handler: Callable[[Any], T], context: Any) -> T:
    """Call a handler in another process, which does not get the notes of its worker."""
    context.notes[KEY_PREFIX_NOTE] = prefix
    return handler(context)


class TransactionMethods(HasDurableState):
    """The method of `ExecutionContext` for database transactions."""

    # `ExecutionContext` has slots, and a base without them would give every context a dict.
    __slots__ = ()

    @overload
    def transaction(
        self,
        name: str,
        database: object,
        function: Callable[Concatenate[Any, P], Awaitable[T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def transaction(
        self,
        name: str,
        database: object,
        function: Callable[Concatenate[Any, P], T],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Coroutine[Any, Any, T]: ...
    def transaction(
        self, name: str, database: object, function: Any, /, *args: Any, **kwargs: Any
    ) -> Any:
        """Like `checkpoint`, for writes to your database that must happen exactly once.

        It calls ``function(connection, *args, **kwargs)`` in a new transaction, and commits the
        function's value with its writes. The function must not commit or roll back. It runs again
        after a serialization failure or a deadlock.

        `database` is a SQLAlchemy engine, sessionmaker or scoped session, a psycopg pool, a
        function that opens a psycopg or sqlite3 connection, or a Django alias. It needs the tables
        of `timeball.client.fencing`. An async database needs an async function.

        Raises:
            TransactionInDoubt: The database is unreachable, or lacks the table.
        """
        # The first argument is `blocking`.
        return self.start_durable().transaction(False, name, database, function, args, kwargs)


class BlockingTransactionMethods:
    """The same method of `ExecutionContext.sync`."""

    __slots__ = ()

    _durable: Any

    @overload
    def transaction(
        self,
        name: str,
        database: object,
        function: Callable[Concatenate[Any, P], Awaitable[T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @overload
    def transaction(
        self,
        name: str,
        database: object,
        function: Callable[Concatenate[Any, P], T],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    def transaction(
        self, name: str, database: object, function: Any, /, *args: Any, **kwargs: Any
    ) -> Any:
        """Like `ExecutionContext.transaction`. A plain function runs in this thread."""
        return self._durable.transaction(True, name, database, function, args, kwargs)
