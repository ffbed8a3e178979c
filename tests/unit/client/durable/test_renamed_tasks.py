"""A deploy renames a task, with an alias, while a run that has started its jobs waits."""

import pytest

from timeball.client import Worker, Workflow, current_execution, task
from timeball.client.testing import VirtualCluster

WAYS = {
    "enqueue": lambda mail, to: mail.aenqueue(to),
    "many": lambda mail, to: mail.aenqueue_many([(to,)]),
    "workflow": lambda mail, to: Workflow(mail.step(to)).aenqueue(),
    "call": lambda mail, to: current_execution().call("mail", mail.step(to)),
}


@pytest.mark.parametrize("way", WAYS)
async def test_a_replay_does_not_start_the_jobs_of_a_renamed_task_again(way):
    sent = []

    def release(**names):
        @task(**names)
        async def mail(to: str) -> None:
            sent.append(to)

        @task
        async def invite() -> None:
            for to in ("ann", "bob"):
                await WAYS[way](mail, to)
            await current_execution().receive("answer")

        return invite, mail

    async with VirtualCluster() as cluster:
        async with Worker(cluster.client(), tasks=(old := release(name="office.mail"))):
            job = await old[0].aenqueue()
            await cluster.advance(seconds=10)
        new = release(name="post.mail", aliases=["mail.first", "office.mail"])
        async with Worker(cluster.client(), tasks=new):
            await job.send_message("answer")
            await cluster.run_until_idle()
        view = await cluster.client().execution(job.id)
    assert (view.state, sorted(sent), list(view.warnings)) == ("succeeded", ["ann", "bob"], [])
