"""Declares a task with one argument on a node, and calls it by name."""

import msgspec

from support.auth_nodes import ADMIN, AuthNodes
from timeball.client import App
from timeball.client.messages import TaskDeclarations
from timeball.client.tasks.declarations import task_declarations


def task_of(kind, *defaults, name="value", **options):
    run = (lambda value: None) if name == "value" else (lambda größe: None)
    run.__annotations__, run.__defaults__ = {name: kind}, defaults
    return App("shop", version="1").task(name="run", **options)(run)


async def declared(task, nodes=None):
    nodes = nodes or await AuthNodes().start()
    await nodes.client().declare_tasks(TaskDeclarations(tuple(task_declarations([task]))))
    return nodes


async def call(nodes, args, **body):
    return await nodes.ask(ADMIN, "POST", "/v1/tasks/run/jobs", {"args": args, **body})


def stored(nodes, job_id):
    return nodes.nodes["a"].group.state.job(int(job_id))


async def received(task, args):
    reply = await call(nodes := await declared(task), args)
    assert reply.status == 201, reply.body["detail"]
    return task.arguments(
        msgspec.msgpack.decode(stored(nodes, reply.body["job_id"]).payload)["args"]
    )
