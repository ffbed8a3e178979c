"""What a replay of an agent repeats, keeps and loses, and which models and histories it accepts."""

import io
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cached_property

import agents
import pytest
import sqlalchemy
from langchain.chat_models import init_chat_model
from langchain_core.messages import AIMessage, AnyMessage, HumanMessage, ToolMessage
from langchain_core.runnables import ConfigurableField
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai import Agent, ModelRetry, TextOutput
from pydantic_ai.messages import ModelMessage
from pydantic_ai.models.test import TestModel
from sqlalchemy import orm

from support.agents import langgraph_shop, openai_agents_shop, pydantic_ai_shop
from support.agents.flights import Flight
from support.agents.frameworks import FRAMEWORKS, pydantic_ai
from support.agents.model_server import Call, Say
from timeball.client import CheckpointMismatch, current_execution, current_sync_client
from timeball.client.agents import checkpointed, uses_durable_calls
from timeball.client.agents.langgraph import create_agent, durable
from timeball.client.agents.pydantic_ai import Durable
from timeball.cluster.state.apply.durable import streams


def replayed(function, seen):
    async def ask():
        seen.append(await function())
        await current_execution().sleep("later", timedelta(days=1))

    return ask


def graph_of(node):
    builder = StateGraph(MessagesState).add_node("node", node).add_edge(START, "node")
    return lambda: durable(builder.compile()).ainvoke({"messages": []})


@dataclass
class Booking:
    seats: list[str] = field(default_factory=list)
    client: object = None


@pytest.mark.parametrize("is_marked", [False, True])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_state_that_a_tool_changes_is_kept(jobs, model, framework, is_marked):
    async def book():
        async def reserve() -> None:
            """Reserve."""
            state.seats.append("1A")

        async def read() -> None:
            """Change only the insides of a library's client."""
            assert state.client.files

        state = Booking(client=pydantic_ai_shop.model_at(model.url).client)
        tools = [read, uses_durable_calls(reserve) if is_marked else reserve]
        await framework(model.url, tools=tools)(state=state)
        return state.seats

    model.script += [Say(calls=[Call("read")]), Say(calls=[Call("reserve")]), Say()]
    assert jobs.start(replayed(book, seen := [])) == "suspended"
    assert not jobs.execution().warnings
    jobs.finish()
    assert seen == [["1A"]] * 2


class Airline:
    """One of the application's own clients."""

    token = ""


@dataclass
class Trip:
    airline: Airline
    log: list[str]
    seat: object = None
    booking: Booking = field(default_factory=Booking)
    notes: dict[str, int] = field(default_factory=lambda: {"old": 1})
    file: object = None


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_replay_restores_the_data_in_deps_and_stores_no_client(jobs, model, framework):
    async def book():
        async def reserve() -> None:
            """Reserve."""
            trip.seat = Flight(number=7)
            trip.booking.seats.append("1A")
            trip.notes["new"] = trip.notes.pop("old")
            trip.log.append("reserved")
            trip.airline.token = "secret"
            trip.file = io.StringIO()

        trip = Trip(Airline(), log)
        seats = trip.booking.seats
        await framework(model.url, tools=[reserve])(state=trip)
        return trip.seat, seats, trip.notes

    log = []
    model.script += [Say(calls=[Call("reserve")]), Say()]
    assert jobs.start(replayed(book, seen := [])) == "suspended"
    log.append("by another job")
    jobs.cluster.run_until_idle()
    [warning] = jobs.execution().warnings
    assert "['airline', 'token'] in the agent's deps" in warning
    assert seen == [(Flight(number=7), ["1A"], {"new": 1})] * 2
    assert log == ["reserved", "by another job"]
    assert "secret" not in str(list(current_sync_client().checkpoints(jobs.job.id)))


def test_a_replay_restores_the_removal_of_items_from_deps(jobs, model):
    async def book():
        async def reserve() -> None:
            """Reserve."""
            state["free"].discard(3)
            state["taken"].add(3)
            state["cart"].remove(Flight(number=7))

        state = {"free": {1, 2, 3}, "taken": {4}, "cart": [Flight(number=7), Flight(number=7)]}
        await pydantic_ai(model.url, tools=[reserve])(state=state)
        return state

    model.script += [Say(calls=[Call("reserve")]), Say()]
    assert jobs.start(replayed(book, seen := [])) == "suspended"
    jobs.finish()
    assert seen == [{"free": {1, 2}, "taken": {3, 4}, "cart": [Flight(number=7)]}] * 2


@dataclass
class Services:
    @cached_property
    def airline(self):
        return Airline()

    @cached_property
    def seats(self):
        return []


def test_a_client_that_deps_create_on_first_use_is_no_change(jobs, model):
    async def book():
        async def reserve() -> str:
            """Reserve."""
            services.seats.append("1A")
            return services.airline.token

        services = Services()
        await pydantic_ai(model.url, tools=[reserve])(state=services)
        return services.seats

    model.script += [Say(calls=[Call("reserve")]), Say()]
    assert jobs.start(replayed(book, seen := [])) == "suspended"
    jobs.cluster.run_until_idle()
    assert (jobs.job.state(), seen) == ("succeeded", [["1A"]] * 2)


class Table(orm.MappedAsDataclass, orm.DeclarativeBase):
    pass


class Passenger(Table):
    __tablename__ = "passengers"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    name: orm.Mapped[str]


def test_a_row_in_deps_keeps_its_fields_when_a_tool_commits(jobs, model, tmp_path):
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/db", poolclass=sqlalchemy.NullPool)
    Table.metadata.create_all(engine)
    with orm.Session(engine) as session, session.begin():
        session.add(Passenger(1, "Ann"))

    async def book():
        async def reserve() -> None:
            """Reserve."""
            session.commit()  # which empties each row until its next use

        with orm.Session(engine) as session:
            state = {"passenger": session.get(Passenger, 1)}
            await pydantic_ai(model.url, tools=[reserve])(state=state)
            return state["passenger"].name

    model.script += [Say(calls=[Call("reserve")]), Say()]
    assert jobs.start(replayed(book, seen := [])) == "suspended"
    jobs.cluster.run_until_idle()
    assert (jobs.job.state(), seen) == ("succeeded", ["Ann", "Ann"])


def test_a_replay_that_cannot_restore_deps_fails_the_job(jobs, model):
    async def book():
        async def reserve() -> None:
            """Reserve."""
            trip.seat = object()

        trip = Trip(Airline(), [])
        await pydantic_ai(model.url, tools=[reserve])(state=trip)

    model.script += [Say(calls=[Call("reserve")]), Say()]
    assert jobs.start(replayed(book, seen := [])) == "suspended"
    jobs.cluster.run_until_idle()
    assert (jobs.job.state(), len(seen)) == ("dead", 1)
    assert "cannot restore" in str(jobs.cluster.errors)


def test_tokens_beyond_the_limit_of_a_stream_do_not_fail_the_job(jobs, model, monkeypatch):
    async def ask():
        streaming = Durable(stream="tokens")
        await Agent(pydantic_ai_shop.model_at(model.url), capabilities=[streaming]).run("Hi.")

    monkeypatch.setattr(streams, "MAX_BYTES", 1)
    model.script += [Say("A long answer.")]
    assert jobs.start(ask) == "succeeded"
    assert "later items are dropped" in jobs.execution().warnings[0]


@pytest.mark.parametrize("is_text", [False, True])
def test_an_output_function_runs_once_for_each_answer(jobs, model, is_text):
    def send_mail(text: str) -> Flight:
        mails.append(text)
        if text == "rude":
            raise ModelRetry("Be polite.")
        return Flight(number=len(mails))

    output, mails = TextOutput(send_mail) if is_text else send_mail, []
    agent = Agent(
        pydantic_ai_shop.model_at(model.url), output_type=output, capabilities=[Durable()]
    )

    @agent.output_validator
    @checkpointed
    async def audit(flight: Flight) -> Flight:
        mails.append("audit")
        return flight

    for text in "rude", "polite":
        model.script += [Say(text, [] if is_text else [Call("final_result", {"text": text})], True)]
    jobs.run(replayed(lambda: agent.run("Write."), seen := []))
    assert mails == ["rude", "polite", "audit"]
    assert [each.output for each in seen] == [Flight(number=2)] * 2


def test_an_output_that_cannot_be_stored_gives_a_warning(jobs, model):
    def connect(host: str) -> object:
        return object()

    model.script += [Say(calls=[Call("final_result", {"host": "a"})])]
    jobs.start(replayed(pydantic_ai(model.url, output=connect), []))
    assert "'connect' cannot be stored" in str(jobs.execution().warnings)


def test_the_function_that_makes_an_output_from_tools_runs_once(jobs, model):
    def send_mail(_context, _results):
        mails.append("sent")
        return agents.ToolsToFinalOutputResult(True, Flight(number=len(mails)))

    agents.set_tracing_disabled(True)
    mails, tools = [], [agents.function_tool(lambda: "", name_override="draft")]
    chat = openai_agents_shop.model_at(model.url)
    agent = agents.Agent(
        "a", model=chat, tools=tools, tool_use_behavior=send_mail, output_type=Flight
    )
    model.script += [Say(calls=[Call("draft")])]
    jobs.run(replayed(lambda: openai_agents_shop.Runner.run(agent, "Write."), seen := []))
    assert [each.final_output for each in seen] == [Flight(number=1)] * 2


@pytest.mark.parametrize("retries", [False, True])
def test_a_node_cannot_swallow_a_mismatch(jobs, model, retries):
    chat, today = durable(langgraph_shop.model_at(model.url)), "Monday"
    chat = chat.with_retry(wait_exponential_jitter=False) if retries else chat

    async def node(_):
        for topic in "News", "Weather":
            with suppress(Exception):
                await chat.ainvoke(f"{topic} of {today}?")
        await current_execution().receive("go")

    model.script += [Say()] * 4
    jobs.start(replayed(graph_of(node), []))
    today = "Tuesday"
    assert (jobs.send("go", None), len(model.requests)) == ("retry", 2)
    assert isinstance(jobs.cluster.errors[0], CheckpointMismatch)


def test_a_prompt_may_quote_messages_with_their_random_ids(jobs, model):
    chat = durable(langgraph_shop.model_at(model.url))
    builder = StateGraph(MessagesState).add_edge(START, "node")
    builder.add_node("node", lambda state: {"messages": [chat.invoke(f"Summarise {state}")]})
    model.script += [Say()]
    jobs.run(replayed(lambda: durable(builder.compile()).ainvoke({"messages": ["Hi."]}), []))
    assert len(model.requests) == 1


def look() -> str:
    """Look."""
    return "seen"


async def pydantic_history():
    return (await Agent(TestModel(), tools=[look]).run("Hi.")).all_messages()


async def langchain_history():
    asking = AIMessage("", tool_calls=[{"name": "look", "args": {}, "id": "1"}])
    return [HumanMessage("Hi."), asking, ToolMessage("seen", tool_call_id="1"), AIMessage("Yes.")]


@pytest.mark.parametrize(
    ("history_of", "kind"),
    [(pydantic_history, list[ModelMessage]), (langchain_history, list[AnyMessage])],
    ids=["pydantic_ai", "langgraph"],
)
def test_a_history_passes_through_a_restart_and_a_message(jobs, history_of, kind):
    async def chat():
        run = current_execution()
        if (history := run.restart_value(kind, None)) is None:
            sent.extend(await history_of())
            run.restart(sent)
        assert history == sent
        assert await run.receive("history", dict[str, kind | int]) == {"turn": 1, "all": sent}

    sent = []
    assert jobs.start(chat) == "suspended", jobs.cluster.errors
    assert jobs.send("history", {"turn": 1, "all": sent}) == "succeeded", jobs.cluster.errors


@pytest.mark.parametrize("how", ["init", "agent", "fields", "alternatives", "fallbacks"])
def test_a_configurable_model_is_durable(jobs, model, how):
    plain, other = (langgraph_shop.model_at(model.url, name) for name in ("mock", "other"))
    choice, config = ConfigurableField("model"), {"configurable": {"model": "other"}}
    lazy = init_chat_model(
        "mock",
        model_provider="openai",
        base_url=model.url,
        api_key="none",
        configurable_fields=["model"],
    )
    chat = {
        "init": lambda: durable(lazy).bind_tools([look]).with_config(tags=["a"]),
        "agent": lambda: create_agent(lazy, [look]),
        "fields": lambda: durable(plain.configurable_fields(model_name=choice)),
        "alternatives": lambda: durable(plain.configurable_alternatives(choice, other=other)),
        "fallbacks": lambda: durable(other.with_fallbacks([plain])),
    }[how]()
    model.script += [Say()]
    prompt = {"messages": ["Hi."]} if how == "agent" else "Hi."
    jobs.run(replayed(lambda: chat.ainvoke(prompt, config), []))
    assert [request["model"] for request in model.requests] == ["other"]


def test_an_overridden_model_is_durable(jobs, model):
    agent = Agent(pydantic_ai_shop.model_at(model.url), capabilities=[Durable(stream="tokens")])

    async def ask():
        with agent.override(model=TestModel(custom_output_text=f"run {len(seen)}")):
            return (await agent.run("Hi.")).output

    jobs.run(replayed(ask, seen := []))
    assert (seen, model.requests) == (["run 0"] * 2, [])
