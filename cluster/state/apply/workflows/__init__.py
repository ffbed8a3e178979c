"""The rules of workflows and follow-ups.

Every execution ends through `executions.finish`, which looks its job up in one map, and only while
a workflow is running. That single hook is why no way of ending can strand a step. A workflow keeps
its own reference to each result, so retention and purging of jobs need no exceptions.
"""
