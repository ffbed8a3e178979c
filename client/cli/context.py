"""Options and error handling shared by all commands that call a cluster."""

import asyncio
import functools
import os
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager, nullcontext, suppress
from typing import Any, NamedTuple, cast

import click
from click.core import ParameterSource

from timeball.client.api.client import Client
from timeball.client.api.connection import (
    DEFAULT_URLS,
    URLS_VARIABLE,
    ConnectionSettings,
    parse_urls,
    resolve,
    split_variable,
)
from timeball.client.cli import output
from timeball.client.cli.options import Decorator, combined, flag, option, option_group, repeatable
from timeball.client.cli.options.types import Milliseconds
from timeball.client.definitions.times import ScheduleWarning
from timeball.client.errors import IncompleteHistoryWarning, NotFound, TimeballError
from timeball.client.messages import MAX_BATCH, MAX_INDEX, Consistency, HistoryStatus
from timeball.client.transport.directory.access import only_existing

_BRIEF_MS = 2_000
_ADDING = ("apply", "create", "declare", "import", "put", "set")
"""The commands that make sense in an empty cluster. Only they set up a new `dir:` address."""


class CliContext(NamedTuple):
    """The cluster to call and the output format, as given on the command line."""

    connection: ConnectionSettings
    timeout_ms: int
    as_json: bool

    @property
    def brief(self) -> CliContext:
        """The context for a lookup that the command can do without."""
        return self._replace(timeout_ms=min(self.timeout_ms, _BRIEF_MS))

    def call[T](self, request: Callable[[Client], Awaitable[T]]) -> T:
        """Run `request` with a client. An API error ends the command with exit code 1."""

        async def run() -> T:
            async with Client(self.connection, timeout_ms=self.timeout_ms) as client:
                return await request(client)

        with exit_on_error(), warnings.catch_warnings():
            # By default Python shows a warning only once, and with a line of our own source.
            warnings.simplefilter("always", ScheduleWarning)
            warnings.simplefilter("always", IncompleteHistoryWarning)
            warnings.showwarning = lambda message, *_source, **_stream: output.warn(message)
            return asyncio.run(run())

    def run[T](self, request: Callable[[Client], Awaitable[T]], render: Callable[[T], str]) -> T:
        """Call `request`, and print its response as `show` does. Warn if its history has gaps."""
        response = self.call(request)
        history: HistoryStatus | None = getattr(response, "history", None)
        if history is not None and history.state != "complete":
            output.warn(history.detail)
        self.show(response, render)
        return response

    def collect[T](
        self, listing: Callable[..., AsyncIterator[T]], limit: int, /, **filters: Any
    ) -> list[T]:
        """Return the first `limit` items of `listing`, a method of `Client` such as `jobs`."""
        filters["page_size"] = min(limit, MAX_BATCH)
        return noting_limit(self.call(lambda client: take(listing(client, **filters), limit)))

    def collect_current[T](
        self, listing: Callable[..., AsyncIterator[T]], limit: int, /, **filters: Any
    ) -> list[T]:
        """Like `collect`, but from a node that has a leader. Warn if none has."""

        async def request(client: Client) -> list[T]:
            with suppress(NotFound):  # the list itself does not need this route
                view = await client.cluster()  # the client then prefers such a node
                if view.leader is None:
                    output.warn(
                        f"node {view.node} reaches no leader, so this list may be out of date"
                    )
            return await take(listing(client, page_size=min(limit, MAX_BATCH), **filters), limit)

        return noting_limit(self.call(request))

    def show[T](self, response: T, render: Callable[[T], str]) -> None:
        """Print `response` as JSON if --json was given, and as `render` formats it otherwise."""
        click.echo(output.as_json(response) if self.as_json else render(response))


def noting_limit[T](items: list[T]) -> list[T]:
    """Say so if a list has stopped at the default of the command's --limit."""
    context = click.get_current_context()
    is_default = context.get_parameter_source("limit") is ParameterSource.DEFAULT
    if is_default and len(items) == context.params["limit"]:
        output.note(f"There may be more than these {len(items):,}: raise --limit.")
    return items


async def take[T](listing: AsyncIterator[T], limit: int) -> list[T]:
    """Return the first `limit` items of a client's list, and close it."""
    items: list[T] = []
    async with aclosing(cast(Any, listing)):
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


@contextmanager
def usage_errors(parameter: str = "") -> Iterator[None]:
    """Report a ValueError of the block as a usage error, which names `parameter` if it is given."""
    try:
        yield
    except ValueError as error:
        if parameter:
            raise click.BadParameter(str(error), param_hint=parameter) from None
        raise click.UsageError(str(error)) from None


def format_error(error: TimeballError) -> str:
    """Format an error as one line, adding field errors that its detail does not mention."""
    fields = [f"{item.field}: {item.detail}" for item in error.errors]
    # The detail of an API error usually repeats its field errors, which would then appear twice.
    missing = [field for field in fields if field.split(":")[0] not in error.detail]
    # Nodes begin only the error for an unknown path with these words.
    if error.detail.startswith("no route "):
        missing.append("if the cluster runs an older release, upgrade it to use this command")
    return " ".join("; ".join([error.detail or error.title, *missing]).split())


_CONNECTION_OPTIONS = (
    repeatable(
        "--url",
        "URL of a node, or dir:PATH. Repeat, or separate URLs with commas. "
        "[env var: TIMEBALL_URLS]",
        to="urls",
        envvar="TIMEBALL_URLS",
        default=DEFAULT_URLS,
        show_default=", ".join(DEFAULT_URLS),
    ),
    option(
        "--api-key KEY",
        "API key. Other users of this machine can read it in the process list, so prefer "
        "--api-key-file or the variable. [env var: TIMEBALL_API_KEY]",
    ),
    option(
        "--api-key-file FILE",
        "File that contains the API key, such as the admin.key from `timeball init`. "
        "[env var: TIMEBALL_API_KEY_FILE]",
    ),
    option(
        "--ca-file FILE",
        "PEM file of the CA that signed the nodes' certificates. "
        "[env var: TIMEBALL_CA_FILE; default: the system's CAs]",
    ),
)


def _connection(options: dict[str, Any]) -> ConnectionSettings:
    context = click.get_current_context()
    given = options.get("urls", ())
    if context.get_parameter_source("urls") is ParameterSource.ENVIRONMENT:
        # Click splits the variable at whitespace, which would break a `dir:PATH` with spaces.
        given = split_variable(os.environ[URLS_VARIABLE])
    with usage_errors("--url"):
        urls = parse_urls(",".join(given))
    is_default = context.get_parameter_source("urls") is ParameterSource.DEFAULT
    if context.invoked_subcommand is not None:
        is_default = False  # the group makes no call, and its subcommand has its own --url
    modules = context.params.get("modules")
    with warnings.catch_warnings(record=True) as caught, usage_errors():
        warnings.simplefilter("always")
        settings = resolve(
            None if is_default else urls,
            options.get("api_key"),
            options.get("api_key_file"),
            options.get("ca_file"),
            # Modules may call `configure`. Without any, `deploy` loads the Django project.
            urls_later=bool(modules) or (modules is not None and context.command.name != "worker"),
        )
    for warning in caught:
        output.warn(warning.message)
    return settings


connection_options = option_group("connection", _CONNECTION_OPTIONS, _connection)
"""Adds --url, --api-key, --api-key-file and --ca-file, passed together as `connection`."""


def with_client(command: Callable[..., None]) -> Callable[..., None]:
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
    def wrapped(connection: ConnectionSettings, timeout_ms: int, as_json: bool, **own: Any) -> None:
        require_utf8(own)
        adds = click.get_current_context().command.name in _ADDING and not own.get("dry_run")
        # A client sets up a missing directory, so a mistyped path would look like an empty cluster.
        with nullcontext() if adds else only_existing():
            command(CliContext(connection, timeout_ms, as_json), **own)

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
