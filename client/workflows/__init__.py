"""Composes tasks into workflows.

    pages = [fetch.step(url) for url in urls]               # a group
    index = build_index.step([page.output for page in pages])  # runs when all have succeeded
    run = await Workflow(index).submit(client)
    await run.result()

A result is passed only where an argument names it, so a task's signature is the same inside and
outside a workflow, and a type checker verifies each edge. See docs/guides/workflows.md.
"""

from timeball.client.workflows.steps import Step as Step
from timeball.client.workflows.workflow import SyncWorkflowRun as SyncWorkflowRun
from timeball.client.workflows.workflow import Workflow as Workflow
from timeball.client.workflows.workflow import WorkflowFailed as WorkflowFailed
from timeball.client.workflows.workflow import WorkflowRun as WorkflowRun
