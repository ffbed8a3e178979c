"""Clients that start durable executions, send them messages, and act on them as operators."""

import asyncio
import contextlib
import random
from datetime import datetime
from typing import Any

from support.sim.checks.durable import DurableChecker, Run
from support.sim.clients.base import DURABLE, Client
from support.sim.clients.durable_worker import MESSAGE_NAMES, Program, Step, job_of, random_program
from timeball.client import messages

CANCELLED_SHARE = 0.15
KEYED_SHARE = 0.3
"""Of the runs hold one concurrency key, whose limit is 1."""
FORCED_SHARE = 0.1
DEADLINE_SHARE = 0.15
"""Of the runs have a deadline. Half of those that must be cancelled get one instead."""
PAUSE_RATE = 0.08
MAX_STALL_MS = 30_000
"""How long a run may go without a delivery once the faults have ended."""


class Gone(Exception):
    """An execution has ended, and a client can do no more with it."""


class DurableClient(Client):
    """Repeats each request until it has a response."""

    def __init__(self, checker: DurableChecker, name: str, rng: random.Random) -> None:
        super().__init__(checker.around, name, rng)
        self.checker = checker

    async def read(self, path: str, kind: Any, query: str = "") -> Any:
        return await self.insist("GET", f"/v1/executions{path}?consistency=strong{query}", kind)

    async def read_one(self, execution_id: str, part: str, kind: Any, query: str = "") -> Any:
        """Read an execution or a part of it. Raises Gone."""
        since = self.around.history.index
        answer = await self.read(f"/{execution_id}{part}", kind, query)
        if isinstance(answer, messages.Problem):
            if self.around.history.records[execution_id].index <= since:
                for violation in self.around.history.judge_missing(execution_id, answer):
                    self.around.violated(violation)
            raise Gone
        return answer

    async def read_checkpoints(self, run: Run, ended: messages.ExecutionView) -> list[str]:
        """Show the checker what an execution has stored at its end. Return the names."""
        sent_ms = self.around.true_ms()
        table = await self.read_one(ended.execution_id, "/checkpoints", messages.CheckpointList)
        self.checker.read(run, ended, table, self.checker.since(sent_ms))
        return [one.name for one in table.checkpoints]

    async def audit(self) -> None:
        """Read the children that were interrupted, and check everything. The cluster is at rest."""
        page = await self.read("", messages.ExecutionList, f"&queue={DURABLE}&limit=1000")
        if isinstance(page, messages.Problem) and page.status == 404:  # the queue has no job
            page = messages.ExecutionList([], None, 0)
        assert page.cursor is None
        runs = {run.execution_id: run for run in self.checker.runs.values()}
        gone = self.around.history.forgotten_executions(page.executions)
        views = [*page.executions, *(one for one in gone if one.queue == DURABLE)]
        for view in sorted(views, key=lambda one: int(one.job_id)):
            if view.parent_id in runs:
                run = runs[view.execution_id] = runs[view.parent_id]
                if view.state != "succeeded":
                    self.checker.counts[f"{view.state} children"] += 1
                    with contextlib.suppress(Gone):
                        await self.read_checkpoints(run, view)
        self.checker.judge(views)


class Director(DurableClient):
    """Starts one durable execution after the other, and sees each to its end."""

    def __init__(self, checker: DurableChecker, name: str, rng: random.Random, pause_s: float):
        super().__init__(checker, name, rng)
        self._run: Run
        self._holds_key = False
        self._stored: list[messages.NewMessage] = []
        self._refused: messages.NewMessage | None = None
        """It came while the execution was dead. A delayed attempt may still store it."""
        self.ended = asyncio.Event()
        self.process.start(self._direct(pause_s))

    async def _direct(self, pause_s: float) -> None:
        while True:
            await asyncio.sleep(self.rng.uniform(0, pause_s))
            if self.around.true_ms() >= self.around.ends_ms:
                break
            cancel_ms = await self._start()
            try:
                if self._run.execution_id and (view := await self._follow(cancel_ms)):
                    await self._close(view)
            except Gone:
                self.checker.counts["removed"] += 1
                await self._cancel_orphans()
                if self._holds_key:  # as a dead letter, it would stop the other directors
                    body = messages.Purge([self._run.execution_id])
                    self.checker.purged.add(self._run.execution_id)
                    await self.insist("POST", "/v1/dead/purge", messages.PurgeAnswers, body)
        self.ended.set()

    async def _start(self) -> int | None:
        """Return when to cancel the new execution, if at all."""
        rng, label = self.rng, self.new_id()
        self._run = self.checker.runs[label] = Run(label)
        self._stored, self._refused = [], None
        program, cancel_ms = random_program(rng, label), None
        if rng.random() < CANCELLED_SHARE:  # only the cancellation of its parent ends this child
            endless = Program(label, [[Step("receive", message="never")]], may_die=False)
            program.stages[rng.randrange(2)].append(Step("call", child=endless))
            cancel_ms = self.around.true_ms() + rng.randint(0, 4_000)
        self._holds_key = await self._may_hold_key()
        key = {"concurrency_key": "k", "hold_key": True} if self._holds_key else {}
        if rng.random() < (DEADLINE_SHARE if cancel_ms is None else 0.5):
            key, cancel_ms = {**key, "deadline_ms": rng.randint(1, 4_000)}, None
        job = job_of(program, idempotency_key=label, limits=self.around.limit_uses(), **key)
        created = await self.insist("POST", "/v1/jobs", messages.JobCreated, job)
        if isinstance(created, messages.Problem):
            self.expect_full(created, label)
            del self.checker.runs[label]
        else:
            self._run.execution_id = created.execution_id
        return cancel_ms

    async def _may_hold_key(self) -> bool:
        if self.rng.random() >= KEYED_SHARE:
            return False
        limit = messages.QueueUpdate(max_concurrency_per_key=1)
        answer = await self.insist("PATCH", f"/v1/queues/{DURABLE}", messages.QueueDetails, limit)
        self.checker.counts["held keys"] += isinstance(answer, messages.QueueDetails)
        return isinstance(answer, messages.QueueDetails)

    async def _cancel_orphans(self) -> None:
        """The children of a dead execution go on, and one of them may be endless."""
        page = await self.read("", messages.ExecutionList, "&limit=1000")
        for view in page.executions:
            if view.parent_id == self._run.execution_id and view.finished_at is None:
                await self._cancel(view.job_id)

    async def _follow(self, cancel_ms: int | None) -> messages.ExecutionView | None:
        """Return the execution's last view, or None if it is stuck."""
        around, rng, run = self.around, self.rng, self._run
        settled: list[str] = []
        while True:
            view = await self.read_one(run.execution_id, "", messages.ExecutionView)
            self.checker.check_waits(settled, view)
            settled = []
            if view.state in ("succeeded", "cancelled"):
                return view
            if around.true_ms() > max(around.ends_ms, run.delivered_ms) + MAX_STALL_MS:
                around.violated(f"suspended: {run.execution_id} does not resume: {view}")
                await self._cancel(view.job_id)
                return None
            if view.state == "dead":
                await self._replay(view)
            elif cancel_ms is not None and around.true_ms() >= cancel_ms:
                await self._cancel(view.job_id)
            elif view.parked and not view.paused and rng.random() < 0.5:
                await (self._go_on if rng.random() < 0.5 else self._retry_parked)(view)
            else:
                await self._act(view)
                await self._pause_or_resume(view)
            await asyncio.sleep(rng.choice([0.05, 0.3, 1.0]))
            if view.waiting_for and rng.random() < 0.4:
                table = await self.read_one(
                    run.execution_id, "/checkpoints", messages.CheckpointList
                )
                settled = [one.name for one in table.checkpoints if one.status != "pending"]

    async def _act(self, view: messages.ExecutionView) -> None:
        rng = self.rng
        if rng.random() < 0.25:
            for _ in range(rng.choice([1, 1, 3])):
                await self._send_message(rng.choice(MESSAGE_NAMES))
        if self._stored and rng.random() < 0.15:
            await self._repeat_message()
        for wait in view.waiting_for or ():
            left_ms = _left_ms(wait, self.around.true_ms())
            if wait.kind == "call":
                if rng.random() < 0.04:
                    self._run.lost_children.add(wait.child_id)
                    await self._cancel(wait.child_id.partition("-")[0])
            elif wait.kind != "receive":
                if left_ms > 600_000:
                    await self._end_sleep(wait.name or None)
            elif wait.until_at is None:
                await self._send_message(wait.message)
            elif left_ms < 2_000 and rng.random() < 0.7:
                self.checker.counts["races with a timeout"] += 1
                await asyncio.sleep(max(left_ms + rng.randint(-12, 4), 0) / 1000)
                await self._send_message(wait.message)

    async def _go_on(self, view: messages.ExecutionView) -> None:
        body = messages.GoOn(difference=view.parked.difference)
        path = f"/v1/executions/{view.execution_id}/go-on"
        if isinstance(await self.insist("POST", path, messages.Unparked, body), messages.Unparked):
            self.checker.counts["accepted differences"] += 1

    async def _retry_parked(self, view: messages.ExecutionView) -> None:
        """Pause it first, so that the checker knows which lease the retry follows."""
        path = f"/v1/executions/{view.execution_id}"
        await self.insist("POST", f"{path}/pause", messages.PauseChanged)
        view = await self.read_one(view.execution_id, "", messages.ExecutionView)
        if view.parked and view.shown_state == "paused":
            names = await self.read_checkpoints(self._run, view)
            start = self.rng.choice(names)
            body = messages.RetryParked(from_checkpoint=start, keep_messages=True)
            answer = await self.insist("POST", f"{path}/retry-parked", messages.Unparked, body)
            if isinstance(answer, messages.Unparked):
                self.checker.counts["retried parked runs"] += 1
                self.checker.replayed_from(view, names[: names.index(start)])
        await self.insist("POST", f"{path}/resume", messages.PauseChanged)

    async def _pause_or_resume(self, view: messages.ExecutionView) -> None:
        is_over = self.around.true_ms() >= self.around.ends_ms
        if self.rng.random() < ((0.3 + is_over) if view.paused else PAUSE_RATE * (not is_over)):
            action = "resume" if view.paused else "pause"
            path = f"/v1/executions/{view.execution_id}/{action}"
            answer = await self.insist("POST", path, messages.PauseChanged)
            self.checker.counts[f"{action}s"] += getattr(answer, "status", "") == "changed"

    async def _send_message(self, name: str) -> None:
        run, message_id = self._run, self.new_id()
        address = self.rng.choice(
            [{"execution_id": run.execution_id}, {"idempotency_key": run.label}]
        )
        message = self._refused or messages.NewMessage(
            **address, name=name, value=message_id, message_id=message_id
        )
        sent_ms = self.around.true_ms()
        answer = await self.insist("POST", "/v1/messages", messages.MessageSent, message)
        if self.is_full(answer):
            self._refused = None  # or it would stand in for the awaited message, which has room
            return
        self._raise_if_gone(answer)
        self._refused = None if isinstance(answer, messages.MessageSent) else message
        if self._refused is None:
            self._stored.append(message)
            run.sent[message.name].append((message.value, self.checker.since(sent_ms)))
            self.checker.counts["retried messages"] += answer.duplicate
        elif "has ended" not in answer.detail:
            self.around.broken(f"{message} was refused: {answer}")

    async def _repeat_message(self) -> None:
        message = self.rng.choice(self._stored)
        answer = await self.insist("POST", "/v1/messages", messages.MessageSent, message)
        self.checker.counts["retried messages"] += 1
        self._raise_if_gone(answer)
        if not (isinstance(answer, messages.MessageSent) and answer.duplicate):
            self.around.violated(f"message_twice: a repeat of {message} got {answer}")

    def _raise_if_gone(self, answer: Any) -> None:
        """Only an execution in memory can tell whether it has a message."""
        history = self.around.history
        record = history.records[self._run.execution_id]
        if isinstance(answer, messages.Problem) and history.may_have_left_memory(record):
            raise Gone

    async def _end_sleep(self, name: str | None) -> None:
        self._run.ended_sleeps.setdefault(name, self.around.true_ms())
        path = f"/v1/executions/{self._run.execution_id}/end-sleep"
        answer = await self.insist("POST", path, messages.SleepEnded, messages.EndSleep(name))
        self.checker.counts["ended sleeps"] += isinstance(answer, messages.SleepEnded)

    async def _cancel(self, job_id: str) -> None:
        body = messages.JobCancel(force=self.rng.random() < FORCED_SHARE)
        await self.insist("POST", f"/v1/jobs/{job_id}/cancel", messages.JobCancelled, body)

    async def _replay(self, dead: messages.ExecutionView) -> None:
        names = await self.read_checkpoints(self._run, dead)
        start = self.rng.choice(names) if names and self.rng.random() < 0.5 else None
        body = messages.Replay([dead.execution_id], start, keep_messages=start is not None)
        sent_ms = self.around.true_ms()
        answer = await self.insist("POST", "/v1/dead/replay", messages.ReplayAnswers, body)
        if not isinstance(answer, messages.ReplayAnswers) or answer.results[0].status != "replayed":
            if self.is_full(answer) or self.around.history.may_be_gone(dead.execution_id):
                raise Gone
            self.around.broken(f"{body} got {answer}")
            return
        self._run.replays.append(self.checker.since(sent_ms))
        history = self.around.history
        self._run.lost_children.update(filter(history.may_be_gone, history.records))
        self.checker.counts["replays" if start is None else "replays from a checkpoint"] += 1
        if start is not None:
            self.checker.replayed_from(dead, names[: names.index(start)])

    async def _close(self, view: messages.ExecutionView) -> None:
        self.checker.counts[view.state] += 1
        self.checker.counts["missed deadlines"] += view.reason == "deadline_exceeded"
        self.checker.check_annotations(view)
        if self._refused is not None:
            await self._send_message(self._refused.name)
        if self._stored and self.rng.random() < 0.3:
            await self._repeat_message()
        await self.read_checkpoints(self._run, view)
        unread = await self.read_one(
            view.execution_id, "/messages", messages.MessageList, "&limit=1000"
        )
        self._run.unread = unread.messages


def _left_ms(wait: messages.Wait, now_ms: int) -> int:
    if wait.until_at is None:
        return 0
    return round(datetime.fromisoformat(wait.until_at).timestamp() * 1000) - now_ms


class TimeRepairer(DurableClient):
    """Requests `repair-time` again and again. That does nothing unless log time is ahead."""

    def __init__(self, checker: DurableChecker, name: str, rng: random.Random) -> None:
        super().__init__(checker, name, rng)
        self.process.start(self._repair())

    async def _repair(self) -> None:
        while True:
            await asyncio.sleep(self.rng.uniform(0.5, 4))
            answer = await self.ask("POST", "/v1/cluster/repair-time", kind=messages.TimeRepaired)
            if isinstance(answer, messages.TimeRepaired) and answer.rewound_ms:
                self.checker.counts["time repairs"] += 1
