"""Durable graphs of LangGraph, against a model server whose answers never repeat."""

import asyncio
import json
import operator
import time
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Annotated
from uuid import uuid4

import pytest
from langchain.agents import middleware
from langchain.agents.structured_output import ProviderStrategy, ToolStrategy
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage, ToolMessage
from langchain_core.tools import tool
from langgraph.cache.memory import InMemoryCache
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, ToolRuntime, tools_condition
from langgraph.store.base import BaseStore
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, Overwrite, Send, interrupt
from pydantic import BaseModel

from support.agents.langgraph_shop import model_at
from support.agents.model_server import Call, Refuse, Say
from timeball.client import (
    CheckpointError,
    Limit,
    NonRetryable,
    RateLimit,
    Retry,
    Worker,
    current_execution,
    current_sync_client,
    task,
)
from timeball.client.agents import checkpointed, langgraph_replays, uses_durable_calls
from timeball.client.agents.langgraph import create_agent, durable
from timeball.client.agents.langgraph_values import ResultCodec
from timeball.testing import VirtualCluster

HOUR = timedelta(hours=1)
ONCE = Retry(max_attempts=1)
QUESTION = {"messages": [("user", "Help me.")]}


class Verdict(BaseModel):
    """The decision."""

    amount: int


@dataclass
class Parcel:
    due: date


class Survey(MessagesState):
    answers: Annotated[list, operator.add]


@pytest.fixture
def effects():
    return []


@pytest.fixture
def search(effects):
    def search(query: str) -> str:
        """Search."""
        effects.append(query)
        return f"{query} {len(effects)}"

    return search


@uses_durable_calls
async def approve(order: int) -> bool:
    """Ask a person."""
    return await current_execution().receive(f"approval {order}", bool)


@tool("approve")
@uses_durable_calls
def approve_plainly(order: int) -> bool:
    """Ask a person."""
    return current_execution().sync.receive(f"approval {order}", bool)


def prebuilt(model, *tools, **options):
    return create_agent(model_at(model.url), tools, stream="tokens", **options)


def by_hand(model, *tools, **options):
    chat = durable(model_at(model.url).bind_tools(tools))
    builder = StateGraph(MessagesState)
    builder.add_node("model", lambda state: {"messages": [chat.invoke(state["messages"])]})
    builder.add_node("tools", ToolNode(tools, **options))
    builder.add_edge(START, "model").add_edge("tools", "model")
    builder.add_conditional_edges("model", tools_condition)
    return durable(builder.compile(), stream="tokens")


def graph_of(*nodes, start=None, **options):
    """Return a graph whose nodes all run in its first step, or as `start` chooses."""
    builder = StateGraph(Survey)
    for node in nodes:
        builder.add_node(node)
    builder.add_conditional_edges(START, start or (lambda _: [x.__name__ for x in nodes]))
    return durable(builder.compile(**options), stream="tokens")


def replayed(graph, how="ainvoke", read=lambda state: state["messages"][-1].content, **config):
    """Return a task that runs the graph, and then is replayed from the top."""
    modes = ["messages", "values"]

    def ask_plainly():
        if how == "invoke":
            state = graph.invoke(QUESTION, config)
        else:
            *_, (_, state) = graph.stream(QUESTION, config, stream_mode=modes)
        current_execution().sync.sleep("later", HOUR)
        return read(state)

    async def ask():
        if how == "ainvoke":
            state = await graph.ainvoke(QUESTION, config)
        elif how == "astream":
            state = [x async for x in graph.astream(QUESTION, config, stream_mode=modes)][-1][1]
        else:
            state = [x async for x in graph.astream_events(QUESTION, config)][-1]["data"]["output"]
        await current_execution().sleep("later", HOUR)
        return read(state)

    return ask if how.startswith("a") else ask_plainly


def answers(state):
    return state["answers"]


def echo(request):
    return Say(request["messages"][-1]["content"])


def error_of(jobs, function, **options):
    assert jobs.start(function, **options) == "dead"
    return str(jobs.cluster.errors[-1])


@pytest.mark.parametrize("how", ["invoke", "ainvoke"])
@pytest.mark.parametrize(("build", "tools"), [(prebuilt, "tools[0]"), (by_hand, "tools")])
def test_a_replay_repeats_no_call_and_no_token(jobs, model, search, effects, build, tools, how):
    model.script += [Say("Looking.", [Call("search", {"query": "tea"}, "1")]), Say("Found.")]
    assert jobs.run(replayed(build(model, search), how)) == model.texts[1]
    assert (len(model.requests), effects) == (2, ["tea"])
    assert jobs.text() == "".join(model.texts)
    # Jobs in flight find their checkpoints by these names.
    names = ["prompt", "model/model", f"{tools}/search f39ef75d/result", "model 2/model"]
    stored = jobs.checkpoints()
    assert list(stored) == [*(f"LangGraph/{name}" for name in names), "later"]
    assert stored["LangGraph/model 2/model"]["response"]["value"]["content"] == model.texts[1]


async def test_outside_a_task_a_graph_runs_as_before_also_with_a_checkpointer(model, search):
    model.script += [Say("Looking.", [Call("search", {"query": "tea"})]), Say("Found."), Say("Hi.")]
    agent = prebuilt(model, search, checkpointer=InMemorySaver())
    config = {"configurable": {"thread_id": "1"}}
    await agent.ainvoke(QUESTION, config)
    assert len(agent.invoke(QUESTION, config)["messages"]) == 6
    assert not any(request.get("stream") for request in model.requests)


@pytest.mark.parametrize("build", [prebuilt, by_hand])
@pytest.mark.parametrize(
    ("how", "waiter"),
    [
        *((how, approve) for how in ("ainvoke", "astream", "astream_events")),
        *((how, approve_plainly) for how in ("ainvoke", "invoke", "stream")),
    ],
)
def test_parallel_approvals_suspend_and_reach_their_calls(jobs, model, search, build, how, waiter):
    calls = [Call("approve", {"order": n}, "x" * 600) for n in (1, 2, 3)]
    model.script += [Say("", [*calls, Call("search", {"query": "a"})], exact=True), Say("Done.")]
    assert jobs.start(replayed(build(model, waiter, search), how)) == "suspended"
    assert jobs.send("approval 3", False) == "suspended"
    assert jobs.send("approval 1", True) == "suspended"
    jobs.send("approval 2", False)
    assert jobs.finish() == jobs.text() == model.texts[1]
    assert model.tool_results() == ["true", "false", "false", "a 1"]


@pytest.mark.parametrize("how", ["invoke", "ainvoke"])
def test_a_node_that_waits_in_a_thread_lets_another_finish_its_work(jobs, how):
    def waits(_):
        current_execution().sync.receive("approval")

    def works(_):
        time.sleep(0.5)
        current_execution().sync.checkpoint("ask", int)

    assert jobs.start(replayed(graph_of(waits, works), how)) == "suspended"
    assert "LangGraph/works/ask" in jobs.checkpoints()


def test_a_plain_task_does_not_suspend_while_a_thread_is_on_its_way_to_a_tool(
    jobs, model, search, effects
):
    @middleware.wrap_tool_call
    def slowly(request, handler):
        time.sleep(0.5 * (request.tool.name == "search"))
        return handler(request)

    model.script += [Say("Both.", [Call("approve", {"order": 1}), Call("search", {"query": "a"})])]
    agent = prebuilt(model, approve_plainly, search, middleware=[slowly])
    assert (jobs.start(replayed(agent, "invoke")), effects) == ("suspended", ["a"])


def test_equal_approvals_in_a_row_get_their_own_answers(jobs, model):
    model.script += [Say("May I?", [Call("approve", {"order": 1}, "1")]) for _ in range(3)]
    model.script += [Say("Done.")]
    jobs.start(replayed(by_hand(model, approve)))
    for answer in (True, False, False):
        jobs.send("approval 1", answer)
    jobs.finish()
    assert model.tool_results() == ["true", "false", "false"]


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"checkpointer": InMemorySaver()}, "compile it without"),
        ({"cache": InMemoryCache()}, "compile it without"),
        ({"interrupt_before": ["tools"]}, "receive"),
    ],
)
def test_a_graph_that_would_skip_nodes_is_refused(jobs, model, search, options, advice):
    agent = prebuilt(model, search, **options)
    assert advice in error_of(jobs, replayed(agent, configurable={"thread_id": "1"}))
    assert model.requests == []


def test_the_checkpointer_of_an_outer_graph_is_refused(jobs, model):
    builder = StateGraph(MessagesState).add_node("inner", prebuilt(model)).add_edge(START, "inner")
    outer = builder.compile(checkpointer=InMemorySaver())
    assert "checkpointer" in error_of(jobs, replayed(outer, configurable={"thread_id": "1"}))


@pytest.mark.parametrize("how", ["invoke", "ainvoke"])
def test_an_interrupt_is_refused(jobs, model, how):
    def confirm() -> str:
        """Ask."""
        return interrupt("Sure?")

    model.script += [Say("Wait.", [Call("confirm")])]
    assert "receive instead" in error_of(jobs, replayed(prebuilt(model, confirm), how))


@pytest.mark.parametrize("kind", ["model", "tool"])
def test_a_call_that_is_not_durable_is_refused_even_if_caught(jobs, model, search, effects, kind):
    def node(_):
        with pytest.raises(CheckpointError):
            (model_at(model.url) if kind == "model" else tool(search)).invoke("tea")

    assert f"durable({kind})" in error_of(jobs, replayed(graph_of(node)))
    assert model.requests == effects == []


@pytest.mark.parametrize("how", ["invoke", "ainvoke"])
def test_parallel_nodes_and_sends_keep_their_own_answers(jobs, model, how):
    chat = durable(model_at(model.url)).with_config(tags=["nostream"])

    def asks(item):
        answer = chat.invoke(item).content
        return {"answers": [[answer, current_execution().sync.receive(item, int)]]}

    def other(_):
        return {"answers": [[chat.invoke("c").content, 0]]}

    model.script += [echo] * 3
    graph = graph_of(asks, other, start=lambda _: [Send("asks", "a"), Send("asks", "b"), "other"])
    assert jobs.start(replayed(graph, how, answers)) == "suspended"
    assert jobs.send("b", 2) == "suspended"
    jobs.send("a", 1)
    assert sorted(jobs.finish()) == [[*x] for x in zip(sorted(model.texts), (1, 2, 0), strict=True)]
    assert not any(request.get("stream") for request in model.requests)


@pytest.mark.parametrize("how", ["invoke", "ainvoke"])
@pytest.mark.parametrize("shifts", ["sends", "calls"])
def test_a_replay_in_another_order_does_not_get_the_wrong_answers(jobs, model, shifts, how):
    chat, items = durable(model_at(model.url)), ["a", "b"]

    def asks(given):
        return {"answers": [chat.invoke(x).content for x in given or items]}

    def start(_):
        return [Send("asks", [x]) for x in items] if shifts == "sends" else [Send("asks", [])]

    model.script += [echo] * 2
    jobs.start(replayed(graph_of(asks, start=start), how, answers), retry=ONCE)
    items.reverse()
    jobs.cluster.run_until_idle()
    assert jobs.job.state() == "dead"
    assert "CheckpointMismatch" in repr(jobs.cluster.errors)


@pytest.mark.parametrize("is_limited", [False, True])
def test_concurrent_retries_in_another_order_get_their_own_answers(jobs, model, is_limited):
    chat, order = durable(model_at(model.url)).with_config(tags=["nostream"]), ["a", "b"]

    async def asks(_):
        await asyncio.gather(*map(chat.ainvoke, "ab"), return_exceptions=True)
        retried = await asyncio.gather(*map(chat.ainvoke, order))  # as after random pauses
        return {"answers": [[x, each.content] for x, each in zip(order, retried, strict=True)]}

    current_sync_client().set_limit("tokens", rate_limit=RateLimit(executions=1_000, per=HOUR))
    graph = StateGraph(Survey).add_node(asks).add_edge(START, "asks").compile()
    graph = durable(graph, token_limits=[Limit("tokens").cost(20)] if is_limited else [])
    model.script += [Refuse(500), Refuse(500), echo, echo]
    jobs.start(replayed(graph, read=answers), retry=ONCE)
    order.reverse()
    assert sorted(jobs.finish()) == [[*x] for x in zip("ab", sorted(model.texts), strict=True)]


def test_concurrent_retries_outside_a_graph_get_their_own_answers(jobs, model):
    chat, order = durable(model_at(model.url)), ["a", "b"]

    async def asks():
        await asyncio.gather(*map(chat.ainvoke, "ab"), return_exceptions=True)
        retried = await asyncio.gather(*map(chat.ainvoke, order))
        await current_execution().sleep("later", HOUR)
        return [[x, each.content] for x, each in zip(order, retried, strict=True)]

    model.script += [Refuse(500), Refuse(500), echo, echo]
    jobs.start(asks, retry=ONCE)
    order.reverse()
    assert sorted(jobs.finish()) == [[*x] for x in zip("ab", sorted(model.texts), strict=True)]


def test_concurrent_calls_with_equal_prompts_keep_their_answers(jobs, model):
    chat, seen = durable(model_at(model.url)).with_config(tags=["nostream"]), []

    async def votes(_):
        early = [await chat.ainvoke("a"), await chat.ainvoke("b")]
        late = await asyncio.gather(*map(chat.ainvoke, "bb"))
        seen.append([each.content for each in early + late])

    model.script += [echo] * 4
    jobs.run(replayed(graph_of(votes)))
    assert seen[1:] == [seen[0]]


def test_a_node_that_skips_a_concurrent_call_is_refused_before_the_next_step(jobs, model, effects):
    chat, items = durable(model_at(model.url)).with_config(tags=["nostream"]), ["a", "b"]

    async def asks(_):
        await chat.ainvoke("plan")
        await asyncio.gather(*map(chat.ainvoke, items))

    async def publishes(_):
        run = current_execution()
        await run.checkpoint("publish", effects.append, await run.receive("approval", bool))

    builder = StateGraph(Survey).add_sequence([asks, publishes]).add_edge(START, "asks")
    model.script += [echo] * 3
    assert jobs.start(replayed(durable(builder.compile())), retry=ONCE) == "suspended"
    items.remove("a")
    assert (jobs.send("approval", True), effects) == ("dead", [])
    assert "without repeating the stored step 'LangGraph/asks/model 2'" in str(jobs.cluster.errors)


def test_a_batch_a_stream_a_router_and_a_tool_in_a_node_are_stored(jobs, model, search, effects):
    chat, finder = durable(model_at(model.url)), durable(tool(search))

    def node(_):
        replies = [*chat.batch(["a", "b"]), *chat.stream("c")]
        return {"answers": [*(each.content for each in replies), finder.invoke("d")]}

    model.script += [Say("node", exact=True), echo, echo, echo]
    graph = graph_of(node, start=lambda _: chat.invoke("Where to?").content)
    assert jobs.run(replayed(graph, "invoke", answers)) == [*sorted(model.texts[1:]), "d 1"]
    assert (len(model.requests), effects) == (4, ["d"])


def test_the_callers_own_calls_are_not_named_as_the_graphs(jobs, model):
    async def ask():
        async for _ in prebuilt(model).astream(QUESTION):
            await current_execution().checkpoint("inside", int)
            break
        await current_execution().sleep("after", HOUR)

    model.script += [Say("Hi.")]
    jobs.run(ask)
    assert list(jobs.checkpoints())[-2:] == ["inside", "after"]


def test_a_handoff_refers_to_the_history_instead_of_copying_it(jobs, model):
    def hand_over(runtime: ToolRuntime) -> Command:
        """Hand over."""
        history = [*runtime.state["messages"], ToolMessage("ok", tool_call_id=runtime.tool_call_id)]
        return Command(goto="second", update={"messages": history}, graph=Command.PARENT)

    builder = StateGraph(MessagesState).add_node("first", prebuilt(model, hand_over))
    builder.add_node("second", prebuilt(model, approve)).add_edge(START, "first")
    model.script += [Say("Over.", [Call("hand_over")]), Say("?", [Call("approve", {"order": 1})])]
    model.script += [Say("Done.")]
    assert jobs.start(replayed(durable(builder.compile()))) == "suspended"
    jobs.send("approval 1", True)
    assert jobs.finish() == model.texts[2]
    roles = [message["role"] for message in model.requests[-1]["messages"]]
    assert roles == ["user", "assistant", "tool", "assistant", "tool"]
    assert "Help me." not in json.dumps(jobs.checkpoints())


def test_a_graph_in_a_tool_is_one_checkpoint_and_can_command_its_parent(jobs, model, effects):
    def leave(_):
        effects.append("left")
        done = ToolMessage("from inside", tool_call_id="1")
        return Command(graph=Command.PARENT, update={"messages": [done]})

    def delegate() -> str:
        """Delegate."""
        return graph_of(leave).invoke(QUESTION)

    model.script += [Say("Go.", [Call("delegate", id="1")]), Say("Done.")]
    assert jobs.run(replayed(by_hand(model, delegate))) == model.texts[1]
    assert (model.tool_results(), effects) == (["from inside"], ["left"])


def test_results_keep_their_types_and_refer_to_the_messages_of_the_replay():
    def command(history):
        update = {
            "messages": [*history, RemoveMessage(history[0].id), AIMessage("new")],
            "kept": Overwrite({1: (Verdict(amount=2**80), Parcel(date(2030, 1, 2)))}),
            "other": [{"$type": "x"}, {Decimal("1.5")}, b"\xff"],
        }
        return Command(update=update, goto=[Send("next", {"a": None})])

    first, replay = ([HumanMessage(x, id=run + x) for x in "ab"] for run in "12")
    stored = json.loads(json.dumps(ResultCodec(first).dump(command(first))))
    assert ResultCodec(replay).load(stored) == command(replay)
    with pytest.raises(CheckpointError, match="cannot be stored"):
        ResultCodec().dump(ToolMessage("", tool_call_id="1", artifact=object()))


@pytest.mark.parametrize("strategy", [ToolStrategy, ProviderStrategy])
def test_structured_output_keeps_its_class(jobs, model, strategy):
    if strategy is ToolStrategy:
        model.script += [Say("Hm.", [Call("Verdict", {"amount": x})]) for x in ("many", 7)]
    else:
        model.script += [Say('{"amount": 7}', exact=True)]
    agent = prebuilt(model, response_format=strategy(Verdict))
    assert jobs.run(replayed(agent, read=lambda state: state["structured_response"].amount)) == 7


@pytest.mark.filterwarnings("ignore:Pydantic serializer")  # from ChatOpenAI when it streams
def test_with_structured_output_in_a_node_keeps_its_class(jobs, model):
    judge = durable(model_at(model.url)).with_structured_output(Verdict)

    async def node(_):
        return {"answers": [(await judge.ainvoke("How much?")).amount]}

    model.script += [Say('{"amount": 7}', exact=True)]
    assert jobs.run(replayed(graph_of(node), read=answers)) == [7]


@pytest.mark.parametrize("how", ["invoke", "ainvoke"])
def test_handled_errors_of_tools_reach_the_model_alike_in_a_replay(jobs, model, search, how):
    def fail() -> str:
        """Fail."""
        raise ValueError("no stock")

    calls = [Call("search", {"wrong": 1}), Call("fail"), Call("unknown")]
    model.script += [Say("Try.", calls), Refuse(500), Say("Sorry.")]
    jobs.run(replayed(by_hand(model, search, fail, handle_tool_errors=True), how))
    assert model.tool_results(1) == model.tool_results(2)
    assert "no stock" in model.tool_results()[1]


def test_a_retry_goes_on_from_the_tool_that_has_failed(jobs, model, effects):
    def flaky() -> str:
        """Fail once."""
        effects.append("tried")
        return str(1 / (len(effects) - 1))

    model.script += [Say("Try.", [Call("flaky")]), Say("Done.")]
    assert jobs.run(replayed(prebuilt(model, flaky))) == model.texts[1]
    assert (model.tool_results(), len(effects)) == (["1.0"], 2)


@pytest.mark.parametrize("how", ["invoke", "ainvoke"])
def test_a_node_that_has_ended_does_not_call_its_tool_again(jobs, search, effects, how):
    def look_up(_):
        return {"answers": [durable(tool(search)).invoke({"query": f"tea {len(effects)}"})]}

    jobs.start(replayed(graph_of(look_up), how), retry=ONCE)
    jobs.cluster.run_until_idle()
    assert (jobs.job.state(), effects) == ("dead", ["tea 0"])
    error = str(jobs.cluster.errors[-1])
    assert "without repeating the stored step 'LangGraph/look_up/search " in error


@pytest.mark.parametrize(
    ("is_plain", "how"), [(True, "invoke"), (True, "ainvoke"), (False, "ainvoke")]
)
def test_a_node_that_waits_does_not_call_its_tool_again(jobs, search, effects, is_plain, how):
    def plain(_):
        durable(tool(search)).invoke({"query": f"tea {len(effects)}"})
        current_execution().sync.receive("approval")

    async def look_up(_):
        await durable(tool(search)).ainvoke({"query": f"tea {len(effects)}"})
        await current_execution().receive("approval")

    assert jobs.start(replayed(graph_of(plain if is_plain else look_up), how)) == "suspended"
    assert (jobs.send("approval", None), effects) == ("retry", ["tea 0"])
    stored = f"LangGraph/{'plain' if is_plain else 'look_up'}/search "
    assert f"without repeating the stored step '{stored}" in str(jobs.cluster.errors[-1])


def test_a_tool_call_that_has_stored_nothing_is_not_taken_for_a_changed_one(jobs, effects):
    @tool
    @uses_durable_calls
    async def refund(amount: int) -> bool:
        """Ask a person about a large amount."""
        return amount < 100 or await current_execution().receive("approval", bool)

    async def refund_all(_):
        effects[:] = [await durable(refund).ainvoke({"amount": each}) for each in (10, 5_000)]

    assert jobs.start(replayed(graph_of(refund_all))) == "suspended"
    assert (jobs.send("approval", False), effects) == ("suspended", [True, False])


def test_a_tool_that_has_failed_beside_a_wait_of_its_node_runs_again(jobs, search, effects):
    async def look_up(_):
        async def failing():
            if not effects:
                await asyncio.to_thread(time.sleep, 0.3)
                raise ConnectionError
            async with turn:  # so the new call comes before the stored ones
                await durable(tool(search)).ainvoke({"query": "cake"})

        async def waiting():
            async with turn:
                await durable(tool(search)).ainvoke({"query": "tea"})
            await current_execution().receive("approval")

        turn = asyncio.Lock()
        await asyncio.gather(failing(), waiting())

    assert jobs.start(replayed(graph_of(look_up))) == "retry"
    jobs.send("approval", None)
    jobs.finish()
    assert effects == ["tea", "cake"]


def test_a_tool_does_not_run_again_with_arguments_that_a_middleware_changes(
    jobs, model, search, effects
):
    @middleware.wrap_tool_call
    async def stamp(request, handler):
        call = request.tool_call
        if call["name"] == "search":
            call = {**call, "args": {"query": f"tea {len(effects)}"}}
        return await handler(request.override(tool_call=call))

    model.script += [Say("Look.", [Call("search", {"query": "tea"})])]
    model.script += [Say("Ask.", [Call("approve", {"order": 1})])]
    assert jobs.start(replayed(prebuilt(model, search, approve, middleware=[stamp]))) == "suspended"
    jobs.send("approval 1", True)
    jobs.cluster.run_until_idle()
    assert (jobs.job.state(), effects) == ("dead", ["tea 0"])


def test_a_tool_call_can_be_added_to_an_ended_node_inside_unchecked(jobs, search, effects):
    def look_up(_):
        is_replay = bool(effects)
        for query in ["tea", "cake"][: 1 + is_replay]:
            with current_execution().unchecked() if is_replay else nullcontext():
                durable(tool(search)).invoke({"query": query})

    jobs.run(replayed(graph_of(look_up), "invoke"))
    assert effects == ["tea", "cake"]


def test_a_node_that_has_failed_goes_on_with_its_next_tool(jobs, search, effects):
    def look_up(_):
        is_retry = bool(effects)
        durable(tool(search)).invoke({"query": "tea"})
        assert is_retry
        durable(tool(search)).invoke({"query": "cake"})

    jobs.run(replayed(graph_of(look_up), "invoke"))
    assert effects == ["tea", "cake"]


@pytest.mark.parametrize("has_raised", [False, True])
def test_a_dead_letter_can_be_replayed_from_the_tool_of_an_ended_node(jobs, effects, has_raised):
    @tool
    def send() -> None:
        """Send."""
        effects.append("sent")
        if has_raised:
            raise KeyError("no address")

    def notify(_):
        with suppress(KeyError):
            durable(send).invoke({})

    def read(_):
        if len(effects) == 1:
            raise NonRetryable("it has not arrived")

    jobs.start(replayed(graph_of(notify), "invoke", read))
    jobs.cluster.run_until_idle()
    (name,) = (name for name in jobs.checkpoints() if name.endswith("/result"))
    current_sync_client().replay([jobs.job.execution_id], from_checkpoint=name)
    jobs.finish()
    assert effects == ["sent", "sent"]


@pytest.mark.parametrize("method", ["put", "aput", "delete", "adelete"])
@pytest.mark.parametrize("lasts", [True, False], ids=["database", "memory"])
def test_a_replay_does_not_undo_what_others_have_written_to_the_store(
    jobs, monkeypatch, method, lasts
):
    async def remember(_, store: BaseStore):
        value = [{"likes": "tea"}] if "put" in method else []
        if writing := getattr(store, method)(("users",), "ann", *value):
            await writing
        for _ in range(2):
            await store.aput(("notes",), str(uuid4()), {})

    if lasts:
        monkeypatch.setattr(langgraph_replays, "InMemoryStore", type(None))
    store = InMemoryStore()
    jobs.start(replayed(graph_of(remember, store=store)))
    assert bool(store.get(("users",), "ann")) == ("put" in method)
    store.put(("users",), "ann", {"likes": "coffee"})
    jobs.finish()
    assert store.get(("users",), "ann").value == {"likes": "coffee"}
    assert len(store.search(("notes",))) == 2


@pytest.mark.parametrize("get", ["get", "aget"])
@pytest.mark.parametrize("new_key", [uuid4, datetime.now], ids=["uuid", "time"])
def test_a_replay_reads_what_it_has_put_under_a_made_up_key(jobs, get, new_key):
    async def remember(_, store: BaseStore):
        store.put(("notes",), key := str(new_key()), value={"likes": "tea"})
        await current_execution().sleep("pause", HOUR)
        item = store.get(("notes",), key) if get == "get" else await store.aget(("notes",), key)
        return {"answers": [item.key == key, item.value]}

    store = InMemoryStore()
    ask = replayed(graph_of(remember, store=store), read=operator.itemgetter("answers"))
    assert jobs.run(ask) == [True, {"likes": "tea"}]
    assert len(store.search(("notes",))) == 1


@pytest.mark.parametrize("is_stored", [False, True], ids=["made up", "checkpointed"])
@pytest.mark.parametrize("use", ["put", "delete", "search"])
def test_a_replay_is_parked_before_it_misses_the_item_of_a_made_up_key(jobs, use, is_stored):
    def new_id() -> str:
        return str(uuid4())

    def draft(_, store: BaseStore):
        namespace = "drafts", (checkpointed(new_id) if is_stored else new_id)()
        store.put(namespace, "mail", {"sent": False})
        current_execution().sync.receive("approval")
        arguments = {"put": ["mail", {"sent": True}], "delete": ["mail"], "search": []}[use]
        getattr(store, use)(namespace, *arguments)

    store = InMemoryStore()
    jobs.start(replayed(graph_of(draft, store=store), "invoke"))
    jobs.send("approval", True)
    expected = [{"sent": False}]
    if is_stored:
        jobs.finish()
        expected = {"put": [{"sent": True}], "delete": []}.get(use, expected)
    else:
        (error,) = jobs.cluster.errors
        assert "a new UUID in its key" in str(error)
        assert "move the live or random value that they depend on into a checkpoint" in str(error)
    assert [each.value for each in store.search(("drafts",))] == expected


@pytest.mark.parametrize("is_stored", [False, True], ids=["made up", "checkpointed"])
@pytest.mark.parametrize("how", ["invoke", "ainvoke", "astream", "astream_events", "step"])
def test_a_replay_passes_on_no_key_that_the_store_lacks(jobs, how, is_stored):
    def new_id() -> str:
        return str(uuid4())

    @checkpointed
    def announce(key: str) -> None:
        announced.append(key)

    def draft(_, store: BaseStore):
        key = (checkpointed(new_id) if is_stored else new_id)()
        store.put(("drafts",), key, {})
        current_execution().sync.receive("approval")
        return announce(key) if how == "step" else {"answers": [key]}

    announced = []
    store = InMemoryStore()
    graph = graph_of(draft, store=store)
    jobs.start(replayed(graph, how.replace("step", "invoke"), lambda x: x.get("answers", [])))
    jobs.send("approval", True)
    if is_stored:
        assert jobs.finish() + announced == [each.key for each in store.search(("drafts",))]
    else:
        (error,) = jobs.cluster.errors
        assert "a new UUID in its key" in str(error)
        assert not announced


def test_a_replay_goes_on_with_real_ids_in_another_order_and_with_another_day(jobs):
    users = [str(uuid4()), str(uuid4())]
    today = ["2026-01-01"]

    def remember(_, store: BaseStore):
        for user in users:
            store.put(("memories", user), str(uuid4()), {})
            store.put(("users",), user, {})
        store.put(("days",), today[0], {"is_done": False})
        current_execution().sync.receive("approval")
        assert [store.get(("users",), user) for user in users] == [None, None]
        for user in users:
            store.put(("counts",), user, {"of": len(store.search(("memories", user)))})
        store.put(("days",), today[0], {"is_done": True})
        assert store.get(("days",), today[0]).value == {"is_done": True}
        current_execution().sync.receive("end")

    store = InMemoryStore()
    jobs.start(replayed(graph_of(remember, store=store), "invoke"))
    for user in users:
        store.delete(("users",), user)
    users.reverse()
    today[0] = "2026-01-02"
    assert jobs.send("approval", True) == "suspended"
    assert [each.value for each in store.search(("counts",))] == [{"of": 1}] * 2


def test_a_replay_fills_the_memory_store_of_another_process(jobs):
    def remember(_, store: BaseStore):
        store.put(("users",), "ann", {"likes": "tea"})

    async def ask():
        store = InMemoryStore()
        await replayed(graph_of(remember, store=store))()
        return store.get(("users",), "ann").value

    assert jobs.run(ask) == {"likes": "tea"}


def test_a_tool_and_a_checkpointed_function_write_to_the_store_once(jobs, model):
    @checkpointed
    def count(store) -> None:
        assert isinstance(store, InMemoryStore)
        store.put(("calls",), str(len(store.search(("calls",)))), {})

    def remember(runtime: ToolRuntime) -> str:
        """Remember."""
        count(runtime.store)
        return "remembered"

    @middleware.before_agent
    def greet(state, runtime) -> None:
        count(runtime.store)

    store = InMemoryStore()
    model.script += [Say("Wait.", [Call("remember")]), Say("Done.")]
    jobs.run(replayed(prebuilt(model, remember, middleware=[greet], store=store)))
    assert len(store.search(("calls",))) == 2


def test_a_fallback_discards_the_broken_answer_and_a_hook_runs_once(jobs, model, effects):
    @middleware.after_model
    @checkpointed
    def audit(state, runtime) -> None:
        effects.append("audited")

    fallback = middleware.ModelFallbackMiddleware(model_at(model.url, "backup"))
    model.script += [Say("This breaks off.", breaks=True), Say("Done.")]
    assert jobs.run(replayed(prebuilt(model, middleware=[fallback, audit]))) == model.texts[0]
    assert [request["model"] for request in model.requests] == ["mock", "backup"]
    assert (jobs.text(), effects) == (model.texts[0], ["audited"])


def test_a_429_waits_for_its_retry_after_and_a_400_is_final(jobs, model):
    model.script += [Refuse(429, {"Retry-After": "7200"}), Refuse(400)]
    jobs.start(replayed(prebuilt(model)))
    jobs.cluster.advance(minutes=119)
    assert len(model.requests) == 1
    jobs.cluster.run_until_idle()
    assert (jobs.job.state(), len(model.requests)) == ("dead", 2)


@pytest.mark.parametrize("limit", ["Recursion limit", "call limit"])
def test_a_limit_counts_across_replays_and_is_final(jobs, model, limit):
    model.script += [Say("Again.", [Call("approve", {"order": 1})]) for _ in range(5)]
    calls = middleware.ModelCallLimitMiddleware(run_limit=2, exit_behavior="error")
    if limit == "call limit":
        jobs.start(replayed(prebuilt(model, approve, middleware=[calls])))
    else:
        jobs.start(replayed(prebuilt(model, approve), recursion_limit=4))
    assert [jobs.send("approval 1", True) for _ in range(2)] == ["suspended", "dead"]
    assert limit in str(jobs.cluster.errors[0])
    assert len(model.requests) == 2


def test_durable_says_what_it_takes(model):
    with pytest.raises(TypeError, match="compile a graph first"):
        durable(StateGraph(MessagesState))
    with pytest.raises(TypeError, match="stream belongs to the graph"):
        durable(model_at(model.url), stream="tokens")


async def test_200_turns_of_a_graph_fit_without_an_object_store():
    class Scripted(GenericFakeChatModel):
        def bind_tools(self, *_, **__):
            return self

    async def read(page: int) -> str:
        """Read a page."""
        return f"{page:04}" * 500

    calls = ({"name": "read", "args": {"page": n}, "id": str(n)} for n in range(200))
    script = [*(AIMessage("", tool_calls=[call]) for call in calls), "200 pages"]
    agent = create_agent(Scripted(messages=iter(script)), [read])

    @task
    async def study() -> str:
        return (await agent.ainvoke(QUESTION))["messages"][-1].content

    async with VirtualCluster(temporary_store=False) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[study]):
            job = await study.submit(client)
            assert await job.result() == "200 pages"
        stored = [each.value async for each in client.checkpoints(job.execution_id)]
    assert 200 * 2_000 < len(json.dumps(stored)) < 2 * 200 * 2_000
