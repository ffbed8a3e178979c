"""Each kind of task, with middleware and each kind of hook. All of them write to the database."""

import asyncio

from django.db import models

from timeball.client import App, current_execution

KINDS = ("before_run", "on_retry", "on_failure", "after_run")
loops = set()


class Call(models.Model):
    id = models.AutoField(primary_key=True)
    task = models.TextField()
    caller = models.TextField()

    class Meta:
        app_label = "hooks"

    def __str__(self):
        return self.caller


async def middleware(context, call_next):
    loops.add(asyncio.get_running_loop())
    try:
        return await call_next(context)
    finally:
        await Call.objects.acreate(task=context.payload["task"], caller="middleware")


app = App("hooks", queue="django-hooks", middleware=[middleware])


def plain_hook(run):
    Call.objects.create(task=run.task.name, caller="plain")


async def async_hook(run):
    assert current_execution().execution_id == run.context.execution_id
    assert run.task.name == "process" or asyncio.get_running_loop() in loops
    await Call.objects.acreate(task=run.task.name, caller="async")


for kind in KINDS:
    getattr(app, kind)(plain_hook)
    getattr(app, kind)(async_hook)


@app.task(name="thread")
def in_thread() -> None:
    raise KeyError(Call.objects.count())


@app.task(name="loop")
async def in_loop() -> None:
    raise KeyError(await Call.objects.acount())


@app.task(name="process", run_in="process")
def in_process() -> None:
    raise KeyError(Call.objects.count())
