"""Makes the agents of other frameworks durable: each call of a model or a tool is a checkpoint.

Each framework has a module here, and an extra that installs it. They share the checks of a replay
in `runs` and `questions`. See docs/guides/agents.md.
"""

from timeball.client.agents.calls import checkpointed, uses_durable_calls

__all__ = ["checkpointed", "uses_durable_calls"]
