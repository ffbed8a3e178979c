"""The definition of a job as it is asked for, in the terms of the log; and jobs by their path."""

# Compiled with mypyc.

from __future__ import annotations

import functools
from typing import Any, Final, NamedTuple, TypeAlias

from msgspec.structs import astuple
from mypy_extensions import mypyc_attr

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.client.messages.warnings import EPOCH_SECONDS, warnings_for
from timeball.cluster.api.encoding.codec import fingerprint
from timeball.cluster.api.encoding.ids import decode_job_id
from timeball.cluster.api.encoding.payloads import pack_value
from timeball.cluster.api.job_errors import no_such_job
from timeball.cluster.api.parsing.job_options import parse_options, weight_of_options
from timeball.cluster.api.parsing.schedules import parse_one_shot, parse_schedule
from timeball.cluster.api.services import Services
from timeball.cluster.http.messages import Request
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema import definitions, operations
from timeball.cluster.state.schema.defaults import DEFAULT_KEY_RULE, DEFAULT_POLICY

# Names of the module: an attribute of another one is looked up at each use.
_NewJob: Final = operations.NewJob
_DEFAULT_RETRY: Final = messages.NewJob().retry
"""Of a job that says nothing of retries: the default itself, so nothing has to be compared."""
_MIN_PLAUSIBLE_MS: Final[int] = EPOCH_SECONDS.stop
_SMALL_BYTES: Final = 1_024
"""A payload up to this is read in no time."""
_OVERHEAD_BYTES: Final = 1_024
_RULE_BYTES: Final = 350
"""Of a rule or an exclusion at most, besides its times or days…"""
_TIME_BYTES: Final = 9
"""… of which each takes this."""


_Fields: TypeAlias = tuple[
    str,
    Any,
    messages.Schedule | None,
    int,
    str,
    messages.Retry,
    int | None,
    str | None,
    messages.Idempotency | None,
    str | int | None,
    str,
    tuple[str, ...],
    tuple[str, ...],
    int | None,
]
"""A `messages.NewJob` by position: to read its fields one by one costs more than the rest."""


@mypyc_attr(acyclic=True)
class ParsedJob:
    """The operation for one job; `over` says why the state will refuse to create it anew.

    That the timetable is over is no reason not to ask: the request may be the repeat of one that
    made its job in time.
    """

    __slots__ = ("job", "over", "recurs", "slow", "warnings", "weight")

    def __init__(
        self,
        job: operations.NewJob,
        weight: int,
        recurs: bool,
        over: InvalidRequest | None,
        warnings: list[str] | None,
    ) -> None:
        self.job: Final = job
        self.recurs: Final = recurs
        self.weight: Final = weight
        """See `weight_of`."""
        self.slow: Final = recurs or weight > _OVERHEAD_BYTES + _SMALL_BYTES
        """Whether to build another like it may take long."""
        self.over: Final = over
        self.warnings: Final = warnings


class JobParser:
    """Makes the operations for the jobs of one request, each from what it asks for.

    `request_id` and `key` are what the request itself says, beside its jobs.
    """

    def __init__(self, services: Services, request_id: str = "", key: str = "") -> None:
        self._services: Final = services
        self._key: Final = key
        self._repeatable: Final = bool(request_id)
        self._now_ms: int | None = None
        """The present, once a timetable has asked for it: one for all."""
        self._queue: str | None = None
        """The one asked for last, which the cluster serves: most requests name one."""

    def build(
        self, spec: messages.NewJob, prefix: str, former: definitions.Timetable | None = None
    ) -> ParsedJob:
        """The operation for one job, which may have had another timetable before.

        Raises InvalidRequest, NotFound or TooLarge, naming the field after `prefix`.
        """
        fields: _Fields = astuple(spec)
        (
            queue,
            value,
            schedule,
            priority,
            partition_key,
            retry,
            timeout_ms,
            own_key,
            idempotency,
            expires_at,
            concurrency_key,
            requires,
            tags,
            expires_after_ms,
        ) = fields
        key = self._key or own_key or ""
        if queue != self._queue:
            self._services.require_queue(queue, prefix)
            self._queue = queue
        rule = None
        if idempotency is not None:
            max_ms = self._services.state.settings.idempotency_max_window_ms
            rule = _parse_key_rule(idempotency, f"{prefix}idempotency", key, max_ms)
        plan = parse_one_shot(schedule, prefix)
        if plan is None:
            if self._now_ms is None:
                self._now_ms = self._services.now_ms()
            plan = parse_schedule(schedule, prefix, self._now_ms, former=former)
        if not (self._repeatable or key):  # else the log can tell whether it is a repeat
            plan.settled()
        policy = parse_retry_policy(retry, prefix)
        options = None
        if requires or tags or concurrency_key or expires_after_ms or expires_at is not None:
            options = parse_options(spec, plan, prefix)
        payload = pack_value(value, "payload", prefix)
        request_hash = b""
        if key:
            given = () if options is None else (options,)
            request_hash = fingerprint(
                queue, value, plan.meaning, priority, partition_key, policy, timeout_ms, *given
            )
        job = _NewJob(
            queue,
            payload,
            plan.first_ms,
            plan.delay_ms,
            plan.timetable,
            priority,
            partition_key,
            policy,
            timeout_ms or 0,
            key,
            request_hash,
            options,
            rule,
        )
        recurs = plan.timetable is not None
        plain = policy is None and options is None and not recurs
        weight = len(payload) + _OVERHEAD_BYTES if plain else weight_of(job)
        may_warn = recurs or expires_at is not None or 0 < plan.first_ms < _MIN_PLAUSIBLE_MS
        warnings = warnings_for(spec, prefix) if may_warn else None
        return ParsedJob(job, weight, recurs, plan.over, warnings)


def _parse_key_rule(
    spec: messages.Idempotency, field: str, key: str, max_ms: int
) -> definitions.KeyRule | None:
    """How a key is to hold, in the terms of the log; None for the default."""
    if not key:
        raise InvalidRequest.at(field, "it goes with an idempotency key")
    until_ended = spec.until == "job_ends"
    window_ms = spec.window_ms or 0
    if window_ms and until_ended:
        detail = "a key that holds until its job has ended has no window"
        raise InvalidRequest.at(f"{field}.window_ms", detail)
    if window_ms > max_ms:
        detail = f"the cluster allows for {max_ms} ms at most (idempotency_max_window_ms)"
        raise InvalidRequest.at(f"{field}.window_ms", detail)
    within_queue, reject = spec.scope == "queue", spec.on_duplicate == "reject"
    rule = definitions.KeyRule(window_ms, within_queue, reject, until_ended)
    return None if rule == DEFAULT_KEY_RULE else rule


def parse_retry_policy(retry: messages.Retry, prefix: str) -> definitions.RetryPolicy | None:
    """The policy in the terms of the log; None for the default.

    Raises InvalidRequest, naming the field after `prefix`, for parts that contradict each other.
    """
    if retry is _DEFAULT_RETRY:
        return None
    policy = _policy(retry)
    if isinstance(policy, _Contradiction):
        raise InvalidRequest.at(f"{prefix}retry.{policy.field}", policy.detail)
    return policy


class _Contradiction(NamedTuple):
    field: str
    detail: str


@functools.lru_cache(maxsize=1024)
def _policy(retry: messages.Retry) -> definitions.RetryPolicy | _Contradiction | None:
    """Most jobs have one of a few policies."""
    if retry.backoff != definitions.LIST:
        if retry.delays_ms:
            return _Contradiction("delays_ms", 'they go with the backoff "list" alone')
        max_ms = retry.initial_ms
    elif not retry.delays_ms:
        return _Contradiction("delays_ms", 'the backoff "list" needs at least one delay')
    else:
        max_ms = max(retry.delays_ms)
    if max_ms > retry.max_ms:
        return _Contradiction(
            "max_ms", f"the policy has a delay of {max_ms} ms, and {retry.max_ms} caps it"
        )
    policy = definitions.RetryPolicy(
        retry.max_attempts,
        retry.initial_ms,
        retry.multiplier_pct,
        retry.max_ms,
        retry.jitter_pct,
        retry.backoff,
        retry.delays_ms,
        retry.non_retryable_errors,
    )
    return None if policy == DEFAULT_POLICY else policy


def weight_of(job: operations.NewJob) -> int:
    """About how many bytes a job takes in the log, rather more than less."""
    weight = len(job.payload) + _OVERHEAD_BYTES + weight_of_options(job.options)
    if job.retry is not None:
        weight += sum(4 * len(name) for name in job.retry.non_retryable_errors)
    if job.timetable is not None:
        for rule in job.timetable.rules:
            times = len(rule.times_ms) if isinstance(rule, definitions.At) else 0
            weight += _RULE_BYTES + _TIME_BYTES * times
        for exclusion in job.timetable.exclusions:
            days = len(exclusion.days) if isinstance(exclusion, definitions.Dates) else 0
            weight += _RULE_BYTES + 2 * _TIME_BYTES * days
    return weight


def parse_job_id(request: Request) -> int:
    """The job that the path names; raises NotFound for what can name none."""
    try:
        return decode_job_id(request.parameters["job_id"])
    except ValueError as error:
        raise no_such_job(request) from error


async def find_job(services: Services, request: Request) -> Job:
    """The job that the path names, as the leader has it; raises NotFound.

    That it is not there is said only once it is certain that this node leads.
    """
    job_id = parse_job_id(request)
    job = services.state.job(job_id)
    if job is None:
        await services.confirm_current()
        job = services.state.job(job_id)
    if job is None:
        raise no_such_job(request)
    return job
