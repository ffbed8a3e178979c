"""Options and error handling shared by all commands that call a cluster."""

from __future__ import annotations

import asyncio
import functools
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from typing import Any, Concatenate, NamedTuple, ParamSpec, TypeVar, cast

import click

from timeball.client.api.client import Client
from timeball.client.api.connection import ConnectionSettings
from timeball.client.cli import output
from timeball.client.cli.options import Decorator, combined, flag, option
from timeball.client.cli.options.connection import connection_options
from timeball.client.cli.options.types import Milliseconds
from timeball.client.errors import IncompleteHistoryWarning, TimeballError
from timeball.client.messages import MAX_BATCH, MAX_INDEX, Consistency, HistoryStatus
from timeball.client.times import ScheduleWarning

P = ParamSpec("P")
T = TypeVar("T")


class CliContext(NamedTuple):
    """The cluster to call and the output format, as given on the command line."""

    connection: ConnectionSettings
    timeout_ms: int
    as_json: bool

    def call(self, request: Callable[[Client], Awaitable[T]]) -> T:
        """Run `request` with a client. An API error ends the command with exit code 1."""

        async def run() -> T:
            async with Client(self.connection, timeout_ms=self.timeout_ms) as client:
                return await request(client)

        with exit_on_error(), warnings.catch_warnings():
            warnings.simplefilter("always", ScheduleWarning)
            warnings.simplefilter("always", IncompleteHistoryWarning)
            warnings.showwarning = lambda message, *_source, **_stream: output.warn(message)
            return asyncio.run(run())

    def run(self, request: Callable[[Client], Awaitable[T]], render: Callable[[T], str]) -> T:
        """Call `request`, and print its response as `show` does. Warn if its history has gaps."""
        response = self.call(request)
        history: HistoryStatus | None = getattr(response, "history", None)
        if history is not None and history.state != "complete":
            output.warn(history.detail)
        self.show(response, lambda: render(response))
        return response

    def collect(
        self, listing: Callable[..., AsyncIterator[T]], limit: int, /, **filters: Any
    ) -> list[T]:
        """Return the first `limit` items of `listing`, a method of `Client` such as `jobs`."""
        filters["page_size"] = min(limit, MAX_BATCH)
        return self.call(lambda client: take(listing(client, **filters), limit))

    def show(self, response: object, text: Callable[[], str]) -> None:
        """Print `response` as JSON if --json was given, and the result of `text` otherwise."""
        click.echo(output.as_json(response) if self.as_json else text())


async def take(listing: AsyncIterator[T], limit: int) -> list[T]:
    """Return the first `limit` items of a client's list, and close it."""
    items: list[T] = []
    async with aclosing(cast("Any", listing)):
        async for item in listing:
            items.append(item)
            if len(items) >= limit:
                break
    return items


@contextmanager
def exit_on_error(*expected: type[Exception]) -> Iterator[None]:
    """End the command with exit code 1 if the block raises an API error or an `expected` one."""
    try:
        yield
    except expected as error:
        raise click.ClickException(str(error)) from error
    except TimeballError as error:
        raise click.ClickException(format_error(error)) from error


def format_error(error: TimeballError) -> str:
    """Format an error as one line, adding field errors that its detail does not mention."""
    fields = [f"{item.field}: {item.detail}" for item in error.errors]
    missing = [field for field in fields if field.split(":")[0] not in error.detail]
    if error.detail.startswith("no route "):
        missing.append("if the cluster runs an older release, upgrade it to use this command")
    return " ".join("; ".join([error.detail or error.title, *missing]).split())


def with_client(command: Callable[Concatenate[CliContext, P], None]) -> Callable[P, None]:
    """Add the connection options and --json, and pass the command a `CliContext`."""

    @connection_options
    @option(
        "--timeout-ms",
        "Time limit for each request, including retries: milliseconds, or a duration such as 5s.",
        Milliseconds(1, 3_600_000),
        default=10_000,
    )
    @flag("--json", "Print JSON instead of text.", to="as_json")
    @functools.wraps(command)
    def wrapped(*args: P.args, **kwargs: P.kwargs) -> None:
        connection = cast("ConnectionSettings", kwargs.pop("connection"))
        timeout_ms = cast("int", kwargs.pop("timeout_ms"))
        as_json = cast("bool", kwargs.pop("as_json"))
        require_utf8(kwargs)
        command(CliContext(connection, timeout_ms, as_json), *args, **kwargs)

    return wrapped


def require_utf8(parameters: Mapping[str, object]) -> None:
    """Reject arguments that are not valid UTF-8, which Python decodes to lone surrogates."""
    for name, value in parameters.items():
        for text in value if isinstance(value, tuple) else (value,):
            try:
                str(text).encode()
            except UnicodeEncodeError as error:
                hint = name.replace("_", "-")
                raise click.BadParameter("the value is not valid UTF-8", param_hint=hint) from error


with_reading_client = combined(
    option(
        "--consistency",
        "applied: read the node's local state, which may lag. strong: include every "
        "acknowledged write.",
        Consistency,
        default="applied",
    ),
    option(
        "--min-index",
        "Wait until the node has applied the log up to this index before reading.",
        click.IntRange(0, MAX_INDEX),
        default=0,
    ),
    with_client,
)
"""Also adds --consistency and --min-index, named like the client's keyword arguments."""


def limit_option(
    default: int = 50, of: str = "rows. The newest come first", maximum: int = 100_000
) -> Decorator:
    """Return the --limit option of a list command."""
    return option(
        "--limit", f"Maximum number of {of}.", click.IntRange(1, maximum), default=default
    )
