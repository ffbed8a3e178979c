"""Calls every public method of both clients and of the handles, against a real node.

Each is called as its table says, then with each boolean option set and unset, and with a
`timedelta` for each duration. A new method fails the test until its table has a line for it.
"""

import inspect
import itertools
import re
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta

import pytest

from timeball.client import (
    Conflict,
    InvalidRequest,
    NotFound,
    Worker,
    Workflow,
    current_execution,
    task,
    use_client,
)
from timeball.client import messages as m
from timeball.client.testing import SyncVirtualCluster

MINUTE = timedelta(minutes=1)
DAY = timedelta(days=1)
START = datetime(2030, 1, 1, tzinfo=UTC)


@task(name="subject", queue="served", retry=m.Retry(max_attempts=1))
async def subject(state: str) -> None:
    run = current_execution()
    await run.checkpoint("first", int)
    if state == "sleeping":
        await run.sleep("nap", DAY)
    elif state == "listening":
        await (await run.receive_request("topic")).reply()
    elif state == "dead":
        raise ValueError


class World:
    """Makes a new thing for each call to act on."""

    def __init__(self, cluster, directory, is_async):
        self.cluster = cluster
        self.directory = directory
        self.is_async = is_async
        self.api = cluster.client()
        self._numbers = itertools.count()

    def client(self):
        return self.cluster._cluster.client() if self.is_async else self.cluster.client()

    def finish(self, result):
        """Await a result, or read the first item of an iterator. Only async calls get a loop."""

        async def awaited():
            return await (result if inspect.isawaitable(result) else anext(aiter(result), None))

        if inspect.isawaitable(result) or hasattr(result, "__aiter__"):
            assert self.is_async
            return self.cluster._run(awaited())
        return next(result, None) if hasattr(result, "__next__") else result

    def name(self):
        return f"name-{next(self._numbers)}"

    def job(self, state):
        own = subject.with_options(delay=DAY) if state == "delayed" else subject
        return self._settled(own.submit(self.client(), state))

    def workflow(self, state):
        return self._settled(Workflow(subject.step(state)).submit(self.client()))

    def _settled(self, submitted):
        handle = self.finish(submitted)
        self.cluster.advance(timedelta(milliseconds=100))
        return handle

    def schedule(self):
        name = self.name()
        with use_client(self.api):
            subject.put_schedule(name, m.Every(DAY, anchor=START), "done")

        async def get():
            with use_client(self.client()):
                return await subject.aget_schedule(name)

        if self.is_async:
            return self.finish(get())
        with use_client(self.api):
            return subject.get_schedule(name)

    def hold(self):
        queue = self.name()
        self.api.create(queue=queue)
        [lease] = self.api.claim(
            queue=queue, worker="holder", wait_ms=MINUTE, lease_ms=1_000
        ).executions
        return lease.execution_id, lease.token

    def parked(self):
        hold = self.hold()
        self.api.write_checkpoints([m.CheckpointWrite(*hold, "step")])
        self.api.suspend([m.Suspension(*hold, parked=m.Mismatch(message="why", difference="d"))])
        return hold[0]

    def named(self, create, *args, **kwargs):
        name = self.name()
        getattr(self.api, create)(name, *args, **kwargs)
        return name

    def limit(self):
        return self.named("set_limit", max_concurrency=1)

    def request(self):
        sent = self.api.send_request(self.job("listening").id, "topic")
        return sent.execution_id, sent.message_id

    def due_queue(self):
        queue = self.name()
        self.api.create(queue=queue)
        return queue

    def node(self):
        return self.api.cluster().leader


def given(*args, **kwargs):
    return args, kwargs


DAILY = m.JobPut(schedule=m.Every(DAY, start=START + DAY), timeout_ms=MINUTE)
SERVED = [m.ServedQueue(queue="default")]
RULE = "job_died", m.NotificationJob(queue="alerts")
CLIENT = {
    "pause_cluster resume_cluster api_keys audit_log bulk_actions clean_store close cluster compact"
    " confirm_backup create dead dead_groups executions findings forecast_schedules identity jobs"
    " limits members names new_request_id node_statuses notification_rules purge_matching queues"
    " repair_time replay_matching reset_stores schedules search_executions search_page statistics"
    " take_snapshot tasks versions workers blocked_workers workflows": lambda w: given(),
    "cancel cancel_execution execution job pause_execution resume_execution run_now update_job"
    " wait_reason": lambda w: given(w.job("delayed").id),
    "checkpoints erase_jobs rerun retry_execution unread_messages wait": lambda w: given(
        w.job("dead").id
    ),
    "continue_execution": lambda w: given(w.job("dead").id, from_checkpoint="first"),
    "replay": lambda w: given([w.job("dead").id], from_checkpoint="first"),
    "purge": lambda w: given([w.job("dead").id]),
    "reschedule": lambda w: given(w.job("delayed").id, delay=DAY),
    "end_sleep": lambda w: given(w.job("sleeping").id),
    "go_on": lambda w: given(w.parked()),
    "retry_parked": lambda w: given(w.parked(), "step"),
    "send_message send_request": lambda w: given(w.job("listening").id, "topic"),
    "wait_for_reply": lambda w: given(*w.request()),
    "stream": lambda w: given(w.job("done").id, "lines"),
    "send_or_start": lambda w: given(
        m.NewJob(
            timeout_ms=MINUTE, idempotency_key=w.name(), idempotency=m.Idempotency(until="job_ends")
        ),
        "topic",
    ),
    "create_many": lambda w: given([m.NewJob(batch=m.Batch(2, MINUTE))]),
    "enqueue_task": lambda w: given(subject.name, {"state": "done"}),
    "explain_job pause_job resume_job skip_next trigger_job unskip": lambda w: given(
        w.schedule().job_id
    ),
    "skip": lambda w: given(w.schedule().job_id, START + DAY),
    "backfill_job": lambda w: given(w.schedule().job_id, start=START - DAY, until=START),
    "put_job": lambda w: given(w.name(), schedule=m.Every(DAY)),
    "put_schedules": lambda w: given(
        {w.name(): {"schedule": m.Every(DAY)}}, of_task=m.OfTask(subject.name)
    ),
    "job_by_name": lambda w: given(w.named("put_job", schedule=m.Every(DAY))),
    "preview_schedule": lambda w: given(m.Every(DAY)),
    "check_schedules": lambda w: given([m.NamedJob("a", DAILY)]),
    "apply_schedules": lambda w: given(m.ScheduleApply((m.NamedJob("a", DAILY),))),
    "declare_schedules": lambda w: given(
        m.ScheduleDeclaration((m.DeclaredJob("b", "shop", "1", DAILY),), ("shop",))
    ),
    "declare_queues": lambda w: given(m.QueueDeclarations()),
    "declare_tasks": lambda w: given(m.TaskDeclarations(())),
    "check_declarations": lambda w: given(m.DeclarationsCheck()),
    "find_schedules": lambda w: given(m.OfTask(subject.name, "served")),
    "other_fleet": lambda w: given("served", app="shop", task="bill", own_queue="mail"),
    "create_workflow": lambda w: given({"a": m.NewStep(timeout_ms=MINUTE)}),
    "cancel_workflow retry_workflow wait_for_workflow workflow": lambda w: given(
        w.workflow("dead").id
    ),
    "parent_results": lambda w: given(
        w.api.workflow(w.workflow("sleeping").id).steps["subject"].execution_id
    ),
    "preview_bulk start_bulk": lambda w: given(action="cancel", queue=w.due_queue()),
    "bulk_action stop_bulk wait_for_bulk": lambda w: given(
        w.api.start_bulk("cancel", queue=w.due_queue()).bulk_id
    ),
    "clear_queue_limits drain_queue pause_queue queue queue_slots resume_queue"
    " update_queue": lambda w: given(w.due_queue()),
    "tenants": lambda w: given(),
    "pause_tenant resume_tenant": lambda w: given(w.name()),
    "put_queue": lambda w: given(w.name(), m.QueueSettings()),
    "clear_limit": lambda w: given(w.limit(), key="ann"),
    "delete_limit limit limit_keys pause_limit resume_limit": lambda w: given(w.limit()),
    "set_limit": lambda w: given(w.name(), max_concurrency=1),
    "hold_limit": lambda w: given(w.limit(), until=MINUTE),
    "claim": lambda w: given(queue=w.due_queue(), worker="holder"),
    "withdraw_claims release_outbox_rows": lambda w: given(["k" * 32]),
    "heartbeat release start": lambda w: given([m.Hold(*w.hold())]),
    "complete": lambda w: given([m.Success(*w.hold())]),
    "fail": lambda w: given([m.Failure(*w.hold(), retry_after_ms=MINUTE)]),
    "decline": lambda w: given([m.Decline(*w.hold(), "code", "why", 1_000)]),
    "suspend": lambda w: given([m.Suspension(*w.hold(), delay_ms=1_000)]),
    "write_checkpoints": lambda w: given([m.CheckpointWrite(*w.hold(), "first")]),
    "describe_worker": lambda w: given(w.name(), SERVED),
    "cancellations quiet_worker remove_worker resume_worker terminate_worker worker"
    " worker_executions": lambda w: given(w.named("describe_worker", SERVED)),
    "drain_version resume_version": lambda w: given("shop@1"),
    "move_runs": lambda w: given(version="shop@1", to="shop@2"),
    "send_outbox_rows": lambda w: given(
        [m.OutboxRow(w.name().ljust(32, "k"), m.NewJob())], seen_index=w.api.seen_index
    ),
    "put_notification_rule": lambda w: given(w.name(), *RULE),
    "delete_notification_rule send_test_notification": lambda w: given(
        w.named("put_notification_rule", *RULE)
    ),
    "create_api_key": lambda w: given(w.name(), "read"),
    "revoke_api_key": lambda w: given(w.named("create_api_key", "read")),
    "events": lambda w: given(after="oldest"),
    "load": lambda w: given("a value"),
    "backup": lambda w: given(w.directory / w.name()),
    "add_member move_member": lambda w: given("b", raft="no address", http="no address"),
    "remove_member replacement transfer_leadership": lambda w: given(w.node()),
}
REFUSED = {"add_member": InvalidRequest, "move_member": NotFound, "remove_member": Conflict}
"""A node in memory has no peers, so only its refusal comes back."""
JOB = {
    "cancel pause progress resume run_now state": lambda w: given(w.job("delayed")),
    "reschedule": lambda w: given(w.job("delayed"), delay=DAY),
    "ask send_message": lambda w: given(w.job("listening"), "topic"),
    "continue_from": lambda w: given(w.job("dead"), "first"),
    "retry": lambda w: given(w.job("dead")),
    "end_sleep": lambda w: given(w.job("sleeping")),
    "result": lambda w: given(w.job("done")),
    "stream": lambda w: given(w.job("done"), "lines"),
}
WORKFLOW = {
    "cancel progress result state": lambda w: given(w.workflow("done")),
    "retry": lambda w: given(w.workflow("dead")),
    "send_message": lambda w: given(w.workflow("listening"), "topic", step="subject"),
}
SCHEDULE = {
    "pause resume skip_next trigger unskip": lambda w: given(w.schedule()),
    "skip": lambda w: given(w.schedule(), START + DAY),
}
SURFACES = {
    "client": (CLIENT, World.client),
    "job": (JOB, lambda w: w.job("done")),
    "workflow": (WORKFLOW, lambda w: w.workflow("done")),
    "schedule": (SCHEDULE, World.schedule),
}
"""The calls, and an instance. In the call of a handle, the first argument is the handle."""


def variants(method):
    yield {}
    for name, parameter in inspect.signature(method).parameters.items():
        annotation = str(parameter.annotation)
        if name.endswith("_messages") and method.__name__.endswith("_bulk"):
            yield {name: True, "action": "retry_parked", "from_checkpoint": "step"}
        elif re.search(r"\bbool\b", annotation):
            yield from ({name: True}, {name: False})
        if name.endswith("_ms") or re.search("Duration|timedelta", annotation):
            yield {name: MINUTE}


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize("surface", SURFACES)
def test_every_public_method_runs(surface, is_async, tmp_path, with_store):
    table, make = SURFACES[surface]
    calls = {name: call for names, call in table.items() for name in names.split()}
    failures = []
    with (
        SyncVirtualCluster(start=START) as cluster,
        cluster.working(lambda client: Worker(client, tasks=[subject])),
    ):
        world = World(cluster, tmp_path, is_async)
        methods = dict(inspect.getmembers(type(make(world)), inspect.isfunction))
        assert {name for name in methods if not name.startswith("_")} == set(calls)
        for name, call in calls.items():
            for options in variants(methods[name]):
                try:
                    args, kwargs = call(world)
                    if surface == "client":
                        args = (world.client(), *args)
                    with pytest.raises(REFUSED[name]) if name in REFUSED else nullcontext():
                        world.finish(methods[name](*args, **kwargs | options))
                except Exception as error:  # noqa: BLE001 — the test lists them all
                    failures.append(f"{name} with {options}: {error!r}")
    assert not failures, "\n".join(failures)
