"""Every action of the web UI: how to bring its button about, and what it must report.

`integration/ui/test_every_action.py` takes each through a browser, and `project/test_ui_actions.py`
fails if a button of the source has no row. In texts, `{n}` is the name of the scene's queue,
schedule, limit or rule, and `{id}` is what the row's `arrange` returns.
"""

import itertools
from collections.abc import Callable
from typing import NamedTuple

from support.api_keys import ADMIN
from timeball.cluster.dev.local_cluster import free_ports

DAY_MS = 86_400_000
CONFLICT = "This has changed"
NAMES = (f"ui-{number}" for number in itertools.count(100))


class Scene:
    """Brings about states through the API, under a name that no other scene has."""

    def __init__(self, cluster, http):
        self.cluster = cluster
        self.http = http
        self.name = next(NAMES)

    async def call(self, method, path, body=None):
        url = f"{self.cluster.urls[0]}/v1/{path}"
        async with self.http.request(method, url, json=body, headers=ADMIN.headers) as response:
            assert response.ok, await response.text()
            return await response.json()

    async def get(self, path):
        return await self.call("GET", path)

    async def post(self, path, **body):
        return await self.call("POST", path, body)

    async def executions(self):
        page = await self.get(f"history/executions?queue={self.name}&state=any&limit=100")
        return [one for one in page["executions"] if one.get("origin") != "timetable"]

    def payload(self, **args):
        return {"task": self.name, "args": args}

    async def due(self, **options):
        options.setdefault("payload", self.payload())
        return (await self.post("jobs", queue=self.name, **options))["execution_id"]

    async def delayed(self):
        return await self.due(schedule={"type": "after", "delay_ms": DAY_MS})

    async def paused(self):
        await self.post(f"executions/{(run := await self.due())}/pause")
        return run

    async def claim(self, **options):
        body = {"queue": self.name, "worker": self.name, "wait_ms": 20_000} | options
        [lease] = (await self.post("claims", **body))["executions"]
        return {"execution_id": lease["execution_id"], "token": lease["token"]}

    async def report(self, verb, lease, **fields):
        await self.post(f"executions/{verb}", items=[lease | fields])
        return lease["execution_id"]

    async def fail(self, lease):
        return await self.report("fail", lease, non_retryable=True, error_type="Boom")

    async def begun(self, **options):
        """Return the lease of a job that has a checkpoint."""
        await self.due(**options)
        await self.report("checkpoint", lease := await self.claim(), name="charge", value=1)
        return lease

    async def dead(self):
        await self.queue()  # or the queue would leave with its last job
        return await self.fail(await self.begun())

    async def orphaning(self):
        lease = await self.begun()
        await self.report("checkpoint", lease, name="ship", kind="call", job={"queue": self.name})
        return await self.fail(lease)

    async def wait(self, lease, name, **checkpoint):
        await self.report("checkpoint", lease, name=name, **checkpoint)
        return await self.report("suspend", lease, waiting_for=[name])

    async def sleeping(self):
        return await self.wait(await self.begun(), "nap", kind="sleep", delay_ms=DAY_MS)

    async def receiving(self, **options):
        lease = await self.begun(**options)
        return await self.wait(lease, "stage 1", kind="receive", message="approval")

    async def cleaning_up(self):
        run = await self.receiving(cleanup_timeout_ms=600_000)
        await self.post(f"executions/{run}/cancel")
        return run

    async def parked(self):
        mismatch = {"message": "differs", "stored": "a", "new": "b", "difference": "d1"}
        return await self.report("suspend", await self.begun(), parked=mismatch)

    async def pinned(self):
        """Pin a run to version 1 of an app, whose version 2 has a worker too."""
        await self.due(pin=self.name)
        lease = await self.claim(tags=[f"version:{self.name}@1"])
        run = await self.wait(lease, "nap", kind="sleep", delay_ms=DAY_MS)
        newer = {"queue": self.name, "tags": [f"version:{self.name}@2"], "wait_ms": 0}
        await self.post("claims", worker=f"{self.name}-new", **newer)
        return run

    async def draining_version(self):
        await self.pinned()
        await self.post(f"versions/{self.name}@1/drain")

    async def schedule(self):
        daily = {"type": "cron", "expression": "0 0 1 1 *", "overlap": "allow"}
        body = {"queue": self.name, "schedule": daily, "payload": self.payload(size=1)}
        return (await self.call("PUT", f"jobs/by-name/{self.name}", body))["job_id"]

    async def paused_schedule(self):
        await self.post(f"jobs/{(job := await self.schedule())}/pause")
        return job

    async def skipping_schedule(self):
        await self.post(f"jobs/{(job := await self.schedule())}/skip")
        return job

    async def backfilled_schedule(self):
        job = await self.schedule()
        await self.post(f"jobs/{job}/backfill", start="2020-01-01", until="2020-01-01")
        await self.report("complete", await self.claim())
        return job

    async def triggered(self):
        return (await self.post(f"jobs/{await self.schedule()}/trigger"))["execution_id"]

    async def finished_run(self):
        await self.triggered()
        return await self.report("complete", await self.claim())

    async def workflow(self):
        steps = {"charge": {}, "clean-up": {"after": ["charge"], "when": "always"}}
        steps = {name: step | {"queue": self.name} for name, step in steps.items()}
        return (await self.post("workflows", steps=steps))["workflow_id"]

    async def failed_workflow(self):
        workflow = await self.workflow()
        await self.fail(await self.claim())
        await self.report("complete", await self.claim())
        return workflow

    async def queue(self):
        await self.call("PATCH", f"queues/{self.name}", {"max_concurrency": 5})

    async def paused_queue(self):
        await self.queue()
        await self.post(f"queues/{self.name}/pause")

    async def draining_queue(self):
        await self.queue()
        await self.post(f"queues/{self.name}/drain")

    async def overridden_queue(self):
        declared = {"queue": self.name, "app": self.name, "limits": {"max_concurrency": 2}}
        await self.post("queues", queues=[declared])
        await self.queue()

    async def limit(self, **change):
        await self.call("PATCH", f"limits/{self.name}", {"max_concurrency": 5} | change)

    async def paused_limit(self):
        await self.limit(paused=True)

    async def limit_with_key(self):
        await self.limit()
        await self.limit(key="acme")

    async def rule(self, **change):
        condition = {"kind": "job_died", "queues": [f"{self.name}-watched"]}
        body = {"condition": condition, "job": {"task": "page", "queue": self.name}} | change
        await self.call("PUT", f"notification-rules/{self.name}", body)

    async def worker(self):
        await self.due()
        await self.claim()

    async def blocked_name(self):
        await self.post(f"workers/{self.name}/terminate")

    async def quiet_worker(self):
        await self.worker()
        await self.post(f"workers/{self.name}/quiet")

    async def api_key(self):
        await self.post("apikeys", name=self.name, roles=["read"])

    async def bulk(self):
        await self.due()
        action = (await self.post("bulk", action="empty", filter={"queue": self.name}))["bulk_id"]
        await self.get(f"bulk/{action}?wait_ms=5000")
        return action

    async def active_cluster(self):
        await self.post("cluster/resume")

    async def paused_cluster(self):
        await self.post("cluster/pause")

    async def absent_member(self):
        raft, http = (f"127.0.0.1:{port}" for port in free_ports(2))
        await self.post("cluster/members", name=self.name, raft=raft, http=http)

    async def follower(self):
        if len(self.cluster.urls) == 1:
            await self.cluster.add_node("b")
        return "b" if (await self.get("cluster"))["leader"] == "a" else "a"

    async def nothing(self):
        pass


class Action(NamedTuple):
    """One way to change something."""

    source: str
    """The file of the button, and the first argument of its `actionButton` or `dialogButton`."""
    arrange: Callable
    page: str
    clicks: str
    """The buttons in order, separated by ` > `. The last makes the change."""
    says: str
    second: str = ""
    """What it says if someone else has just done the same. Default: the same."""
    fill: dict[str, str] = {}  # noqa: RUF012
    adds: int = 0
    """How many executions it creates, besides those that a schedule plans."""
    lost: str = ""
    """What it says if its response is lost. Default: the same."""
    seems_running: bool = False
    """A real bulk action ends within milliseconds, so the page gets its state of a moment ago."""


S = Scene
RUN = "executions/{id}"
SCHEDULE = "schedules/{id}"
QUEUE = "queues/{n}"
LIMIT = "limits/{n}"
MATCHES = "executions?queue={n}&state="
SELECT = "Select all rows > "
UNKNOWN = "may have been applied. Check before you try again."
NEW_JOB = "Submitted a new job."
CALL = {"Task": "{n}", "Queue": "{n}"}

# fmt: off
ACTIONS = (
    Action("queues/controls: Pause", S.queue, QUEUE, "Pause queue {n}", "{n} is paused.", CONFLICT),
    Action("queues/controls: Resume", S.paused_queue, QUEUE, "Resume queue {n}", "{n} is active.",
           CONFLICT),
    Action("queues/controls: Pause", S.draining_queue, QUEUE, "Pause queue {n} > Pause",
           "{n} is paused.", "State: was draining, is now paused"),
    Action("queues/controls: Drain", S.queue, QUEUE, "Drain queue {n} > Drain", "{n} is draining.",
           "State: was active, is now draining"),
    Action("queues/controls: Edit", S.queue, QUEUE, "Edit queue {n} > Save", "Saved the limits",
           "Running at once: was 5, is now 7", {"Running at once": "7"}),
    Action("queues/controls: Clear override", S.overridden_queue, QUEUE, "Clear override queue {n}",
           "its declared limits again", CONFLICT),

    Action("limits/controls: Pause", S.limit, LIMIT, "Pause limit {n}", "Paused limit", CONFLICT),
    Action("limits/controls: Resume", S.paused_limit, LIMIT, "Resume limit {n}", "Resumed limit",
           CONFLICT),
    Action("limits/controls: Hold", S.limit, LIMIT, "Hold limit {n} > Hold", "{n} until 20"),
    Action("limits/controls: Edit", S.limit, LIMIT, "Edit limit {n} > Save", "Saved limit",
           "Running at once: was 5, is now 7", {"Running at once": "7"}),
    Action("limits/controls: Clear", S.limit_with_key, LIMIT + "?key=acme",
           "Clear key acme of limit {n}", "Cleared key acme", CONFLICT),

    Action("tenants: verb", S.nothing, "tenants?tenant={n}", "Pause tenant {n}",
           "Paused tenant {n}.", "was already paused"),

    Action("schedules/list: New schedule", S.nothing, "schedules", "New schedule > Create schedule",
           "Created schedule {n}.", "exists: choose another name", {"Name": "{n}", **CALL}),
    Action("schedules/controls: Trigger", S.schedule, SCHEDULE, "Trigger schedule {n}",
           "Started a run of {n}.", adds=1),
    Action("schedules/controls: Pause", S.schedule, SCHEDULE, "Pause schedule {n} > Pause",
           "Paused {n}.", "Reason: was none, is now repair", {"Reason": "repair"}),
    Action("schedules/controls: Resume", S.paused_schedule, SCHEDULE,
           "Resume schedule {n} > Resume", "Resumed {n}.", CONFLICT),
    Action("schedules/controls: text", S.schedule, "schedules?search={n}",
           SELECT + "Trigger selected schedules > Trigger", "Started a run of {n}.", adds=1),
    Action("schedules/schedule: Skip next run", S.schedule, SCHEDULE, "Skip next run > Skip",
           "Skipped a run", "skipped already"),
    Action("schedules/schedule: Undo skips", S.skipping_schedule, SCHEDULE,
           "Undo skips > Undo 1 skip", "no longer skips", "had no skip"),
    Action("schedules/schedule: Backfill", S.schedule, SCHEDULE, "Backfill > Backfill",
           "Started 1 run.", "Started nothing. 1 run already existed.",
           {"From": "2020-01-01", "Until": "2020-01-01"}, adds=1),
    Action("schedules/backfill: verb", S.backfilled_schedule, SCHEDULE,
           "Run again 2020-01-01 00:00:00 > Run again",
           "Started 1 run.", "Started nothing. 1 run already existed.", adds=1),
    Action("schedules/schedule: Edit", S.schedule, SCHEDULE, "Edit schedule > Save",
           "Saved schedule", "was 0 0 1 1 *, is now 0 0 2 1 *", {"Expression": "0 0 2 1 *"}),
    Action("schedules/schedule: Edit", S.schedule, SCHEDULE, "Edit arguments > Save", "Saved",
           "Arguments, at size: was 1, is now 2", {"Arguments": '{{"size": 2}}'}),
    Action("schedules/schedule: Cancel schedule", S.schedule, SCHEDULE,
           "Cancel schedule > Cancel schedule", "Cancelled."),

    Action("executions/search: Run a task", S.nothing, "executions", "Run a task > Submit job",
           NEW_JOB, fill=CALL, adds=1),
    Action("executions/controls: Send message", S.receiving, RUN, "Send message > Send",
           "Sent the message.", "Waits for: was receive stage 1", {"Value": "true"},
           lost="An earlier attempt sent it"),
    Action("executions/controls: Ask", S.receiving, RUN, "Ask > Send request", "not replied yet",
           "Waits for: was receive stage 1", {"Value": "true"}),
    Action("executions/controls: End sleep", S.sleeping, RUN, "End sleep > End now",
           "Ended the sleep.", CONFLICT),
    Action("executions/controls: Pause", S.due, RUN, "Pause", "Paused.", "already paused"),
    Action("executions/controls: Resume", S.paused, RUN, "Resume", "Resumed.", "already resumed"),
    Action("executions/controls: Cancel", S.due, RUN, "Cancel > Cancel job", "Cancelled."),
    Action("executions/controls: Skip clean-up", S.cleaning_up, RUN, "Skip clean-up > Skip",
           "Skipped the clean-up."),
    Action("executions/controls: Retry", S.dead, RUN, "Retry", "It will run again.",
           "no longer dead"),
    Action("executions/controls: Trigger schedule", S.finished_run, RUN, "Trigger schedule",
           "Started a run", adds=1),
    Action("executions/controls: Rerun", S.dead, RUN, "Rerun > Submit job", NEW_JOB, adds=1),
    Action("executions/controls: Continue", S.dead, RUN, "Continue > Submit job", NEW_JOB,
           "already continued", adds=1),
    Action("executions/controls: Cancel children", S.orphaning, RUN,
           "Cancel children > Cancel children", "Children cancelled: 1.", "no unfinished children",
           lost="no unfinished children"),
    Action("executions/controls: Move to version", S.pinned, RUN, "Move to version > Move",
           "Moved 1 to", "No run was moved.", {"To version": "{n}@2"}, lost=UNKNOWN),
    Action("executions/run-actions: Cancel this run", S.triggered, RUN,
           "Cancel this run > Cancel run", "Cancelled this run.", "it has ended"),
    Action("executions/run-actions: Run now", S.delayed, RUN, "Run now", "It is due now.",
           "due already"),
    Action("executions/run-actions: Reschedule", S.delayed, RUN, "Reschedule > Reschedule job",
           "Rescheduled.", CONFLICT, {"New time (UTC)": "2040-01-01T09:00"}),
    Action("executions/checkpoints: Retry from", S.dead, RUN,
           "Retry from charge > Discard and retry", "It will run again.", "no longer dead"),
    Action("executions/checkpoints: Retry from", S.parked, RUN,
           "Retry from charge > Discard and retry", "It will run again.", "not parked"),
    Action("executions/checkpoints: Continue from", S.dead, RUN,
           "Continue from charge > Submit job", NEW_JOB, "already continued", adds=1),
    Action("executions/parked: Go on", S.parked, RUN, "Go on > Go on", "It goes on.", "not parked"),

    Action("bulk/start: Go on with all like it…", S.parked, RUN,
           "Go on with all like it… > Let 1 execution go on", "1 let go on", "0 let go on"),
    Action("bulk/start: Empty queue", S.due, QUEUE, "Empty queue {n} > Cancel 1 execution",
           "1 cancelled", "0 cancelled"),
    Action("bulk/start: `${KINDS[kind].name}…`", S.dead, MATCHES + "dead",
           "Retry… > Retry 1 execution", "1 retried", "0 retried"),
    Action("bulk/start: `${KINDS[kind].name}…`", S.due, MATCHES + "unfinished",
           SELECT + "Cancel… > Cancel 1 execution", "1 cancelled", "0 cancelled"),
    Action("bulk/actions: Stop", S.bulk, "bulk/{id}", "Stop bulk action {id}",
           "It had already finished.", seems_running=True),
    Action("bulk/erase: Erase…", S.dead, RUN, "Erase… > Erase", "Erased 1 execution.", adds=-1),
    Action("bulk/erase: Erase…", S.dead, MATCHES + "dead", "Erase… > Erase", "Erased 1", adds=-1),
    Action("bulk/erase: Erase…", S.dead, MATCHES + "dead", SELECT + "Erase… > Erase", "Erased 1",
           adds=-1),

    Action("dead-letters: `${verb} all`", S.dead, "dead?queue={n}",
           "Purge all > Purge 1 dead letter", "Purged 1 dead letter.", "1 no longer", adds=-1),
    Action("dead-letters: verb", S.dead, "dead?queue={n}", "Retry {n} Boom > Retry 1 dead letter",
           "Retried 1 dead letter.", "1 no longer"),

    Action("workflows/workflow: Retry", S.failed_workflow, "workflows/{id}",
           "Retry workflow > Retry workflow", "The workflow runs again.", "Retries: was 0"),
    Action("workflows/workflow: Cancel", S.workflow, "workflows/{id}",
           "Cancel workflow > Cancel workflow", "Cancelled the workflow.", "already ended", adds=1),

    Action("notifications/rules: New rule", S.nothing, "notifications", "New rule > Save",
           "Saved rule {n}.", "exists: edit it",
           {"Name": "{n}", "Queues": "{n}", "To": "a@example.com",
            "Queue of the notifications": "{n}"}),
    Action("notifications/rules: Edit", S.rule, "notifications", "Edit rule {n} > Save",
           "Saved rule {n}.", "Task: was page, is now call", {"Task": "call"}),
    Action("notifications/rules: Test", S.rule, "notifications", "Test rule {n}",
           "Submitted a test", adds=1),
    Action("notifications/rules: Delete", S.rule, "notifications", "Delete rule {n} > Delete",
           "Deleted rule {n}.", "has been deleted"),

    Action("workers: Quiet", S.worker, "workers", "Quiet worker {n}", "gets no more executions"),
    Action("workers: Resume", S.quiet_worker, "workers", "Resume worker {n}", "may claim again"),
    Action("workers: Terminate", S.worker, "workers", "Terminate worker {n} > Terminate",
           "Told worker {n} to exit."),
    Action("workers: Unblock", S.blocked_name, "workers", "Unblock worker {n}", "may start again"),
    Action("versions: Drain", S.pinned, "workers", "Drain version {n}@1", "jobs that need it"),
    Action("versions: Resume", S.draining_version, "workers", "Resume version {n}@1", "any job"),
    Action("versions: Move runs", S.pinned, "workers", "Move runs version {n}@1 > Move",
           "Moved 1 to", "No run was moved.", {"To version": "{n}@2"}, lost=UNKNOWN),

    Action("cluster/api-keys: Create key", S.nothing, "cluster", "Create key > Create",
           "Copy the key now.", "already", {"Name": "{n}"}, lost="its secret was lost"),
    Action("cluster/api-keys: Revoke", S.api_key, "cluster", "Revoke key {n} > Revoke",
           "Revoked key {n}."),
    Action("cluster-pause: Pause cluster", S.active_cluster, "cluster", "Pause cluster > Pause",
           "Paused the cluster"),
    Action("cluster-pause: Resume cluster", S.paused_cluster, "cluster", "Resume cluster",
           "Resumed the cluster"),
    Action("cluster/members: Remove", S.absent_member, "cluster", "Remove node {n} > Remove node",
           "Removed node {n}.", lost=UNKNOWN),
    Action("cluster/members: Make leader", S.follower, "cluster",
           "Make leader node {id} > Transfer leadership", "is the leader.", lost=UNKNOWN),
)
# fmt: on

READ_ONLY = {
    "audit: text",
    "executions/checkpoints: Details",
    "shell: Keyboard shortcuts",
}
"""The buttons that change nothing."""
