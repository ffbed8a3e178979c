"""`TimeballBackend`, which enqueues Django tasks as jobs or outbox rows and reads the results."""

import functools
import re
import sys
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from types import ModuleType
from typing import Any, NamedTuple

import msgspec
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone
from django.utils.module_loading import import_string

from timeball.client.api.connection import ConnectionSettings, Where, address_inputs, resolve
from timeball.client.api.current import (
    BACKEND_WHERE,
    configured_failover_wait,
    configured_middleware,
    configured_timeout,
    configured_where,
    warn_if_variable_is_ignored,
)
from timeball.client.api.inheritance import with_derived, with_inherited
from timeball.client.api.sync_client import SyncClient, as_async, run_sync
from timeball.client.definitions.times import duration_ms, normalized
from timeball.client.django import jobs
from timeball.client.django.handlers import as_timeball_task
from timeball.client.django.jobs import DjangoCall, DjangoTask, TaskResult
from timeball.client.django.named_limits import by_name, limits_of
from timeball.client.django.tasks_api import backends, base, exceptions, signals
from timeball.client.errors import InvalidRequest, NotFound
from timeball.client.hooks.enqueue import OutgoingCall, prepare
from timeball.client.messages import NAME_RULE, QUEUE_NAME, At, NewJob, Retry
from timeball.client.messages.jobs import RESULT_ID, RESULT_TAG
from timeball.client.messages.validation import suggestion
from timeball.client.outbox.adapters import django as adapter
from timeball.client.outbox.adapters.django_commit import after_commit
from timeball.client.outbox.at_commit import AtCommit, cluster_id
from timeball.client.outbox.destination import in_transactions
from timeball.client.outbox.table import OutboxTable, StoredRow
from timeball.client.outbox.waiting import COMMIT_PREFIX
from timeball.client.runtime.signatures import signature_of
from timeball.client.tasks import Envelope, Task
from timeball.client.tasks.tenants import TenantArgument, checked_path, tenant_argument

_OPTIONS = (
    *BACKEND_WHERE,
    "REQUEST_TIMEOUT_MS",
    "RETRY",
    "TENANT",
    "TIMEOUT_MS",
    "WAIT_FOR_WORKER_MS",
    "ENQUEUE_ON_COMMIT",
    "FAILOVER_WAIT_MS",
)


DEFINED: dict[str, DjangoTask] = {}
"""Every task that this process has defined for a Timeball backend, by module path."""


class TimeballBackend(backends.BaseTaskBackend):
    """Runs Django tasks on a Timeball cluster. docs/guides/django.md lists its `OPTIONS`."""

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    @property
    def client(self) -> SyncClient:
        """The client, which all threads share. Raises `ImproperlyConfigured`."""
        where: Any = self._where(Where())  # the key of a cache, which a list cannot be part of
        if isinstance(where.urls, list):
            where = where._replace(urls=tuple(where.urls))
        with self._checking_options():
            wait_ms = configured_failover_wait(self.options.get("FAILOVER_WAIT_MS"))
            limit_ms = self.options.get("REQUEST_TIMEOUT_MS", configured_timeout())
            return _client(where, wait_ms, limit_ms, configured_middleware(), address_inputs())

    def connection(
        self,
        urls: str | None = None,
        api_key: str | None = None,
        api_key_file: str | None = None,
        ca_file: str | None = None,
    ) -> ConnectionSettings:
        """Return the `OPTIONS`' cluster, with these changes. Raises `ImproperlyConfigured`."""
        changes = Where(urls or None, api_key, api_key_file, ca_file or None)
        with self._checking_options():
            return resolve(*self._where(changes))

    def _where(self, changes: Where) -> Where:
        """Return the `OPTIONS`' cluster. If they name none, it is that of `configure`."""
        own = changes.over(Where(*map(self.options.get, BACKEND_WHERE)))
        configured = configured_where()
        if own.names_cluster and configured.names_cluster:
            return own  # neither key may go to the other's cluster
        return own.over(configured)

    @contextmanager
    def _checking_options(self) -> Iterator[None]:
        try:
            yield
        except (TypeError, ValueError, InvalidRequest) as error:
            raise ImproperlyConfigured(f"TASKS[{self.alias!r}]: {error}") from None

    @property
    def retry(self) -> Retry | None:
        """The policy for tasks that raise, if there is one. Raises `ImproperlyConfigured`."""
        given = self.options.get("RETRY")
        try:
            if given is None:
                return None
            # A `Retry` checks nothing when it is constructed. The conversion checks
            # types and ranges.
            retry = normalized(given if isinstance(given, Retry) else Retry(**given))
            return msgspec.convert(msgspec.to_builtins(retry), Retry)
        except (TypeError, msgspec.ValidationError, InvalidRequest) as error:
            raise ImproperlyConfigured(f"TASKS[{self.alias!r}]: RETRY: {error}") from None

    def _job_options(self, task: DjangoTask) -> dict[str, Any]:
        """Return the options that all jobs of a task share. Raises `ImproperlyConfigured`."""
        return {
            "queue": task.queue_name,
            "priority": jobs.job_priority(int(task.priority)),
            "retry": self.retry,
            "timeout_ms": self.options.get("TIMEOUT_MS"),
        }

    def _tenant_argument(self, task: DjangoTask) -> TenantArgument | None:
        """Return where a task's calls have their tenant. Raises `ImproperlyConfigured`."""
        path = self._tenant_path
        signature = signature_of(task.func)
        return tenant_argument(task.module_path, path, signature, is_own=False) if path else None

    @property
    def _tenant_path(self) -> str:
        given = self.options.get("TENANT")
        with self._checking_options():
            return "" if given is None else checked_path(given, "TENANT")

    def _call_options(self, task: DjangoTask, args: Any, kwargs: Any) -> Mapping[str, Any]:
        """Add the tenant of a call, and what the running job passes on."""
        # Django gives each task a priority, and does not record whether the user has. So it holds.
        options: Mapping[str, Any] = self._job_options(task)
        argument = self._tenant_argument(task)
        if argument is not None and (tenant := argument.value_in(by_name(task, args, kwargs))):
            options = with_derived(options, {"tenant": tenant})
        return with_inherited(options)

    def validate_task(self, task: DjangoTask) -> None:
        """Validate a task. Django calls this for each definition, so it also records them."""
        super().validate_task(task)
        # Django also validates each copy that `using` makes. The first has the decorator's options.
        DEFINED.setdefault(task.module_path, task)

    def enqueue(self, task: DjangoTask, args: Any, kwargs: Any) -> TaskResult:
        """Create the job: at once, or inside `atomic()` when that commits.

        Raises as `Client.create` does.
        """
        self.validate_task(task)
        transactions = self._transactions()
        is_postponed = bool(transactions.outbox or transactions.atomic)
        call = DjangoCall(
            args=list(args),
            kwargs=dict(kwargs),
            backend=self.alias,
            priority=int(task.priority),
            enqueued_at=jobs.to_utc(timezone.now()),
            run_after=task.run_after and jobs.to_utc(task.run_after),
            # Django needs the result's id now, but the job gets its own only after the commit.
            result_id=uuid.uuid4().hex if is_postponed else "",
            names=jobs.positional_names(task.func, task.takes_context)[: len(args)],
        )
        call = call.map_arguments(jobs.to_stored)
        stored = msgspec.to_builtins(call)
        plain = NewJob(payload=Envelope(task.module_path, {"call": stored}))
        payload = prepare([OutgoingCall(None, plain)])[0].payload  # with headers and the trace
        # The result is read back from the stored form, so that it shows what the task will get.
        result = jobs.new_result(task, call.map_arguments(jobs.from_stored), "", task.queue_name)
        client = self.client
        deferred = in_transactions(transactions, blocking=True, key=call.result_id, target=client)
        creating = (deferred or as_async(client)).create(
            payload=payload,
            schedule=At(call.run_after) if call.run_after else None,
            # `get_result` finds the job by this tag if no outbox has its row.
            tags=[RESULT_TAG + call.result_id] if call.result_id else [],
            limits=limits_of(task, args, kwargs),
            **self._call_options(task, args, kwargs),
        )
        created = run_sync(creating)
        jobs.update(result, id=call.result_id or created.execution_id)
        notify = functools.partial(signals.task_enqueued.send, type(self), task_result=result)
        if isinstance(deferred, AtCommit):  # its request may fail, and later actions still run
            responses: list[object] = []
            deferred.when_created(created.execution_id, responses.append)
            after_commit(transactions.atomic, lambda: responses and notify())
        elif transactions.atomic:
            after_commit(transactions.atomic, notify)
        else:
            notify()
        return result

    def _transactions(self) -> adapter.Transactions:
        """Return the open transactions that this backend's jobs follow."""
        outbox, atomic = adapter.transactions()
        if outbox is not None and not adapter.is_outbox_cluster(self.options.get("URLS")):
            outbox = None
        if self.options.get("ENQUEUE_ON_COMMIT") is False:  # only an outbox holds the job back
            atomic = [each for each in atomic if each.alias == outbox]
        return adapter.Transactions(outbox, atomic)

    def get_result(self, result_id: str) -> TaskResult:
        """Return a result from any process, for as long as the cluster retains its execution."""
        try:
            if not result_id:
                raise exceptions.TaskResultDoesNotExist(result_id)
            own = re.fullmatch(RESULT_ID, str(result_id))
            found = _find_row(result_id) if own else str(result_id)
            if isinstance(found, _Unsent):
                return found.as_result()
            execution_id = found or run_sync(
                cluster_id(self.client.stepped, COMMIT_PREFIX + result_id)
            )
            # The read is strong, because a lagging node may lack a job that was only just enqueued.
            execution = self.client.execution(execution_id, consistency="strong")
            job = self.client.job(execution.job_id, show_sensitive=True)
            # An edit of a schedule may have replaced the arguments that this run had.
            payload = self.client._payload_of_run(job, execution.execution_id)
            envelope = msgspec.convert(self.client._load_payload(payload), Envelope)
            task = _find(envelope.task)
            call = jobs.call_of(task, envelope.args, datetime.fromisoformat(job.created_at))
        except NotFound, InvalidRequest, msgspec.ValidationError:
            raise exceptions.TaskResultDoesNotExist(result_id) from None
        result = jobs.new_result(task, call, execution_id, execution.queue)
        jobs.add_execution(result, self.client._load_result(execution))
        return result

    def worker_tasks(
        self, named: Iterable[DjangoTask] | None, queues: Sequence[str]
    ) -> list[Task[..., Any]]:
        """Return the tasks that run the `named` Django tasks, or for None all imported ones.

        `using` can send any task to this backend and to any of its queues, so each is served in all
        of them. A backend that allows any queue also serves `queues`. Only the task's own queue
        gets its declaration, so that a call by name need not choose one.
        """
        named = imported_tasks().values() if named is None else named
        defined = {task.module_path: task for task in named if isinstance(task, base.Task)}.values()
        served = sorted(self.queues or {*queues, *(task.queue_name for task in defined)})
        copies = []
        for task in map(as_timeball_task, map(_as_defined, defined)):
            for queue in served:
                copy = task.with_options(queue=queue)
                if queue != task.queue:
                    copy.is_declared = False
                copies.append(copy)
        return copies

    def check(self, **kwargs: Any) -> Iterator[checks.CheckMessage]:
        """Report invalid settings, without contacting the cluster."""
        yield from super().check(**kwargs)
        where = f"TASKS[{self.alias!r}]"
        for name in sorted(self.options.keys() - set(_OPTIONS)):
            yield checks.Error(
                f"{where}: unknown option {name!r}{suggestion(name, _OPTIONS)}",
                hint=f"The options are {', '.join(_OPTIONS)}.",
                id="timeball.E001",
            )
        for attribute in ("client", "retry", "_tenant_path"):
            try:
                getattr(self, attribute)
            except ImproperlyConfigured as error:
                yield checks.Error(str(error), id="timeball.E002")
        for name in ("TIMEOUT_MS", "WAIT_FOR_WORKER_MS"):
            try:
                duration_ms(self.options.get(name) or 0, name)
            except (TypeError, ValueError, InvalidRequest) as error:
                yield checks.Error(f"{where}: {error}", id="timeball.E002")
        if not isinstance(self.options.get("ENQUEUE_ON_COMMIT", False), bool):
            yield checks.Error(
                f"{where}: ENQUEUE_ON_COMMIT must be True or False", id="timeball.E002"
            )
        for queue in sorted(self.queues):
            if not re.match(QUEUE_NAME, queue):
                yield checks.Error(
                    f"{where}: queue {queue!r} is not {NAME_RULE}", id="timeball.E003"
                )


@functools.cache
def _client(
    where: Where, wait_ms: int, limit_ms: Any, middleware: Any, _address_inputs: object
) -> SyncClient:
    """Django makes a backend per thread and per request task; their connections are shared.

    A tasks module may call `configure` after the checks have made a client, hence the last key.
    """
    warn_if_variable_is_ignored(where.urls)
    return SyncClient(
        where.urls,
        api_key=where.api_key,
        api_key_file=where.api_key_file,
        ca_file=where.ca_file,
        timeout_ms=10_000 if limit_ms is None else limit_ms,
        failover_wait_ms=wait_ms,
        middleware=middleware,
    )


def imported_tasks() -> dict[str, DjangoTask]:
    """Return this process's Django tasks by module path, whatever backend they were defined for."""
    found = {
        value.module_path: value
        # The lists are copies, because another thread may import a module meanwhile.
        for module in list(sys.modules.values())
        if issubclass(type(module), ModuleType)
        for value in list(vars(module).values())
        if issubclass(type(value), base.Task)  # `isinstance` would evaluate a lazy object
    }
    return found | DEFINED


def _as_defined(task: DjangoTask) -> DjangoTask:
    """Return a task with the options of its decorator, if `using` has changed them."""
    first = DEFINED.get(task.module_path, task)
    return first if first.func is task.func else task


def _find(path: str) -> DjangoTask:
    """Return the task with this module path. Raises `TaskResultDoesNotExist`."""
    try:
        task = DEFINED.get(path) or import_string(path)
    except ImportError:
        task = None
    if not isinstance(task, base.Task):
        task = imported_tasks().get(path)  # as in `other_name = task(function)`
    if task is None:
        raise exceptions.TaskResultDoesNotExist(f"this project has no task {path!r}")
    return task


class _Unsent(NamedTuple):
    """A row that is pending or refused, with its encoded job."""

    row: StoredRow
    body: bytes

    def as_result(self) -> TaskResult:
        """Return a result that is ready, or has failed if the cluster refused the row."""
        job = msgspec.msgpack.decode(self.body, type=NewJob)
        envelope = msgspec.convert(job.payload, Envelope)
        call = msgspec.convert(envelope.args.get("call"), DjangoCall).map_arguments(
            jobs.from_stored
        )
        result = jobs.new_result(_find(envelope.task), call, "", job.queue)
        if self.row.result is not None and self.row.result.problem is not None:
            jobs.update(result, status=base.TaskResultStatus.FAILED)
            detail = self.row.result.problem.detail
            result.errors.append(
                base.TaskError(exception_class_path="timeball.client.RowRefused", traceback=detail)
            )
        return result


def _find_row(result_id: str) -> _Unsent | str:
    """Return a result's row, or its execution id if it has one; "" if no outbox has the row."""
    for alias in adapter.aliases():
        table = OutboxTable(adapter.shared(alias))
        # The body is read first, because a send erases it. If a send comes between the two reads,
        # the row already has its result.
        body = table.body(result_id)
        row = table.find(result_id)
        if row is not None and row.result is not None and row.result.job is not None:
            return row.result.job.execution_id
        if row is not None and body:
            return _Unsent(row, body)
    return ""
