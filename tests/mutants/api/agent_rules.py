"""Rules of the agent integrations: each call gets its own stored result, and is paid for once."""

from mutants.mutant import Mutant

CALLS = "client/agents/calls.py"
LANGGRAPH = "client/agents/langgraph.py"
OPENAI = "client/agents/openai_agents.py"

RULES = (
    Mutant(
        "agent-takes-the-answers-to-another-prompt",
        "A replay whose runs have shifted fails.",
        f"{CALLS}::check_prompt",
        "!= asked and is_repeat",
        "!= asked and False",
        ["test_a_replay_with_other_prompts_does_not_pass_silently"],
    ),
    Mutant(
        "agent-hook-repeats-its-effect",
        "A checkpointed hook runs once.",
        f"{CALLS}::checkpointed",
        "await checkpoint(name, functools.partial(function, *args, **kwargs))",
        "await function(*args, **kwargs)",
        ["test_hooks_guardrails_and_event_handlers_have_their_effects_once"],
    ),
    Mutant(
        "agent-retries-a-rejected-request",
        "A request that cannot succeed is not sent again.",
        "client/agents/retries.py::is_permanent",
        "400 <= status < 500",
        "False",
        ["test_only_an_error_that_can_pass_is_retried"],
    ),
    Mutant(
        "openai-handoff-is-not-durable",
        "The target of a handoff makes checkpoints too.",
        f"{OPENAI}::_durable_handoff",
        "replace(handoff, on_invoke_handoff=invoke)",
        "handoff",
        ["test_the_targets_of_handoffs_are_durable_and_keep_structured_output"],
    ),
    Mutant(
        "openai-session-gets-items-twice",
        "A replay adds nothing to a session.",
        f"{OPENAI}::_Session.add_items",
        "self._change(",
        "self._call(",
        ["test_a_session_gets_each_item_once_and_is_stored_in_proportion"],
    ),
    Mutant(
        "graph-runs-with-a-checkpointer",
        "A graph that would skip nodes in a replay is refused.",
        f"{LANGGRAPH}::_refuse_own_persistence",
        "has_saver or graph.cache is not None",
        "False",
        ["test_a_graph_that_would_skip_nodes_is_refused"],
    ),
    Mutant(
        "graph-calls-a-model-in-each-replay",
        "A model or a tool outside any checkpoint is refused.",
        f"{LANGGRAPH}::_Guard._refuse",
        "calls.durable_run() is not None",
        "False",
        ["test_a_call_that_is_not_durable_is_refused_even_if_caught"],
    ),
    Mutant(
        "node-takes-the-answer-to-another-prompt",
        "A replay whose model calls have shifted within a node fails.",
        f"{LANGGRAPH}::_Request.load",
        "self._is_one_of_several and",
        "False and",
        ["test_a_replay_in_another_order_does_not_get_the_wrong_answers"],
    ),
)
