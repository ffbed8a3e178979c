"""A client that records every response before its caller can act on it."""

from collections.abc import Awaitable, Sequence
from typing import Any

from timeball.bench.verify.history import (
    CancelAcknowledged,
    CreateSent,
    Delivered,
    HandlerStarted,
    JobAcknowledged,
    LeasePromised,
    Recorder,
    ReplayAcknowledged,
    ReportAnswered,
    ReportKind,
    ReportSent,
    promised_ms,
)
from timeball.client import ExecutionContext, messages
from timeball.client.api.client import Client
from timeball.client.messages import Failure, Hold, NewJob, Success, Suspension
from timeball.client.transport.encoding import encode_request
from timeball.client.transport.failover import Backoff
from timeball.client.transport.flow import HttpCall

QUICK = Backoff(base_ms=20, cap_ms=150)
"""Short retry delays, so that the demo finds the next leader quickly."""
APPLICATION_DEFAULTS: dict[str, Any] = {"attempt_timeout_ms": 5_000, "backoff": None}
"""The options for the timeouts and retry delays that an application gets."""


_first_sent_us: dict[str, int] = {}
"""First send time of each claim that has had no response, by request id. Any client of this
process may repeat it."""


class JobRefused(RuntimeError):
    """The cluster refused a job of a batch."""


class RecordingClient(Client):
    """The public client, with every call recorded.

    Creates are recorded by `submit`, which knows their labels.
    """

    def __init__(
        self,
        urls: Sequence[str],
        recorder: Recorder,
        *,
        timeout_ms: int = 30_000,
        attempt_timeout_ms: int = 2_000,
        backoff: Backoff | None = QUICK,
        name: str | None = None,
    ) -> None:
        """`name` prefixes request ids when several clients share a recorder."""
        super().__init__(
            urls, backoff=backoff, timeout_ms=timeout_ms, attempt_timeout_ms=attempt_timeout_ms
        )
        self.recorder = recorder
        self._name = name or recorder.source
        self._requests = 0

    def name_request(self) -> str:
        """A new request id, for a `submit` that may have to be repeated."""
        self._requests += 1
        return f"{self._name}-{self._requests}"

    async def submit(
        self,
        label: str,
        jobs: Sequence[NewJob],
        *,
        single: bool = False,
        request_id: str | None = None,
    ) -> list[messages.JobCreated]:
        """Create jobs in one request and record the response. `single` uses the one-job endpoint.

        Raises JobRefused if the cluster rejects a job, in addition to the errors of `Client`.
        """
        assert 1 <= len(jobs) <= messages.MAX_BATCH
        request_id = request_id or self.name_request()
        sent_us = self.recorder.clock_us()
        # A create without a response may still be applied. The checkers allow for its jobs.
        self.recorder.record(CreateSent(at_us=sent_us, request_id=request_id, jobs=len(jobs)))
        if single:
            (job,) = jobs
            fields = {name: getattr(job, name) for name in job.__struct_fields__}
            results = [await self.create(**fields, request_id=request_id)]
        else:
            # `create_many` takes no request id, and a repeat must have the same one.
            body = encode_request({"jobs": jobs, "request_id": request_id})
            batch = HttpCall("POST", "/v1/jobs/batch", messages.JobsCreated, body)
            results = (await self._call(batch)).results
        # The other jobs of the batch exist, so all are recorded before a refusal is raised.
        refusal = ""
        for position, (job, created) in enumerate(zip(jobs, results, strict=True)):
            if created.status == "refused":
                refusal = f"{label}: job {position} was refused: {created.problem}"
                continue
            self.recorder.record(
                JobAcknowledged(
                    request_id=request_id,
                    position=position,
                    job_id=created.job_id,
                    status=created.status,
                    sent_us=sent_us,
                    label=label,
                    idempotency_key=job.idempotency_key,
                    schedule=job.schedule,
                    next_fires=created.next_fires,
                )
            )
        if refusal:
            raise JobRefused(refusal)
        return results

    async def cancel(self, job_id: str, **options: Any) -> messages.JobCancelled:
        """Cancel a job and record the response."""
        sent_us = self.recorder.clock_us()
        answer = await super().cancel(job_id, **options)
        self.recorder.record(
            CancelAcknowledged(job_id=job_id, status=answer.status, sent_us=sent_us)
        )
        return answer

    async def replay(self, execution_ids: Sequence[str], **options: Any) -> list[messages.Replayed]:
        """Replay dead executions and record the results."""
        sent_us = self.recorder.clock_us()
        answers = await super().replay(execution_ids, **options)
        for answer in answers:
            self.recorder.record(
                ReplayAcknowledged(
                    execution_id=answer.execution_id, status=answer.status, sent_us=sent_us
                )
            )
        return answers

    async def claim(self, **options: Any) -> messages.Claimed:
        """Claim, and record every delivery before the worker receives it.

        A worker retries a claim that got no response, so a lease may date from the first request.
        """
        sent_us = self.recorder.clock_us()
        request_id = options.get("request_id")
        if request_id is not None:  # otherwise it cannot be retried
            sent_us = _first_sent_us.setdefault(request_id, sent_us)
        claimed = await super().claim(**options)
        if request_id is not None:
            _first_sent_us.pop(request_id, None)
        received_us = self.recorder.clock_us()
        for delivery in claimed.executions:
            self.recorder.record(
                Delivered(
                    at_us=received_us,
                    execution_id=delivery.execution_id,
                    job_id=delivery.job_id,
                    token=delivery.token,
                    attempt=delivery.attempt,
                    nominal_ms=delivery.nominal_ms,
                    due_ms=delivery.due_ms,
                    claim_sent_us=sent_us,
                    # A job may be delivered ahead of time. The rule `early` adds this wait.
                    wait_ms=max(0, delivery.due_ms - claimed.now_ms) if claimed.now_ms else 0,
                )
            )
            # A lease begins neither before its claim was sent nor before the due time. The rule
            # `repeats` needs a time that it surely lasts until.
            began_us = max(sent_us, delivery.due_ms * 1000)
            until_us = began_us + promised_ms(delivery.lease_ms, delivery.timeout_ms) * 1000
            self.recorder.record(
                LeasePromised(at_us=received_us, token=delivery.token, until_us=until_us)
            )
        return claimed

    async def heartbeat(
        self, items: Sequence[Hold | messages.Beat], **options: Any
    ) -> list[messages.Heartbeat]:
        """Extend leases, and record until when."""
        sent_us = self.recorder.clock_us()
        results = await super().heartbeat(items, **options)
        for item, result in zip(items, results, strict=True):
            if result.lease_remaining_ms:  # a lost lease has none
                # The node measured the remainder after the send, so the lease surely lasts this
                # long.
                until_us = sent_us + result.lease_remaining_ms * 1000
                self.recorder.record(LeasePromised(token=item.token, until_us=until_us))
        return results

    def record_start(self, context: ExecutionContext | messages.Delivery, label: str = "") -> None:
        self.recorder.record(
            HandlerStarted(execution_id=context.execution_id, token=context.token, label=label)
        )

    async def complete(self, items: Sequence[Success], **options: Any) -> list[messages.Report]:
        """Report successes, recording both the request and the response."""
        return await self._recorded("complete", items, super().complete(items, **options))

    async def fail(self, items: Sequence[Failure], **options: Any) -> list[messages.Report]:
        """Report failures, recording both the request and the response."""
        return await self._recorded("fail", items, super().fail(items, **options))

    async def release(self, items: Sequence[Hold], **options: Any) -> list[messages.Report]:
        """Release executions, recording both the request and the response."""
        return await self._recorded("release", items, super().release(items, **options))

    async def suspend(self, items: Sequence[Suspension], **options: Any) -> list[messages.Report]:
        """Suspend executions, recording both the request and the response."""
        return await self._recorded("suspend", items, super().suspend(items, **options))

    async def _recorded(
        self,
        kind: ReportKind,
        items: Sequence[Hold | Success | Failure | Suspension],
        request: Awaitable[list[messages.Report]],
    ) -> list[messages.Report]:
        sent_us = self.recorder.clock_us()
        # A report may be accepted although its response is lost, so it is recorded before it is
        # sent.
        for item in items:
            self.recorder.record(
                ReportSent(
                    at_us=sent_us, kind=kind, execution_id=item.execution_id, token=item.token
                )
            )
        reports = await request
        answered_us = self.recorder.clock_us()
        for item, report in zip(items, reports, strict=True):
            self.recorder.record(
                ReportAnswered(
                    at_us=answered_us,
                    kind=kind,
                    execution_id=item.execution_id,
                    token=item.token,
                    verdict=report.verdict,
                    sent_us=sent_us,
                )
            )
        return reports
