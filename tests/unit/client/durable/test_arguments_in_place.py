"""A replay has what a step has changed in its arguments."""

import asyncio
import copy
from collections import Counter, OrderedDict, deque
from dataclasses import dataclass, field
from decimal import Decimal

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.tasks.replays import HOUR, result_of, started
from timeball.client.durable.record.changed_arguments import Snapshot, make_changes


@dataclass
class Line:
    price: int
    tags: set[str] = field(default_factory=set)


class Client:
    calls = 0


def discount(cart):
    cart["total"] = Decimal(80)
    del cart["coupon"]
    cart["lines"].sort(key=lambda line: line.price)
    cart["lines"][0].tags.add("cheapest")
    cart["lines"].append(Line(-20))


async def test_a_replay_charges_the_discounted_total():
    async def body(run):
        cheap = Line(30)
        cart = {"total": 100, "coupon": "X", "lines": [Line(70), cheap]}
        await run.checkpoint("discount", discount, cart)
        await run.sleep("replay", HOUR)
        assert cart["lines"] == [Line(30, {"cheapest"}), Line(70), Line(-20)]
        assert cart["lines"][0] is cheap
        return list(cart), await run.checkpoint("charge", int, cart["total"])

    assert await result_of(body) == (["total", "lines"], 80)


async def test_a_replay_has_the_order_that_a_step_has_given_a_deque_and_a_dict():
    def visit(page, history, recent):
        history.append(page)
        history[0].append("seen")
        recent.move_to_end("home")

    async def body(run):
        history = deque([["a"], ["b"]], maxlen=2)
        recent = OrderedDict(home=1, cart=2)
        await run.checkpoint("visit", visit, "c", history, recent)
        await run.sleep("replay", HOUR)
        return list(history), list(recent)

    assert await result_of(body) == ([["b", "seen"], "c"], ["cart", "home"])


class Price(pydantic.BaseModel, validate_assignment=True):
    net: int = 0
    gross: int = 0
    reference: str = ""

    @pydantic.field_validator("reference")
    @classmethod
    def prefixed(cls, reference):
        return f"shop-{reference}"

    @pydantic.model_validator(mode="after")
    def covers_net(self):
        assert self.net <= self.gross
        return self


@pytest.mark.parametrize(
    ("assigned", "expected"),
    [({"gross": 119, "net": 100},) * 2, ({"reference": "7"}, {"reference": "shop-7"})],
)
async def test_a_replay_does_not_validate_the_assignments_again(assigned, expected):
    def assign(price):
        for name, value in assigned.items():
            setattr(price, name, value)

    async def body(run):
        await run.checkpoint("assign", assign, price := Price())
        await run.sleep("replay", HOUR)
        return price.model_dump(exclude_unset=True)

    assert await result_of(body) == expected


@pytest.mark.parametrize("count", [2, 100, 600])
async def test_a_step_may_change_and_return_all_rows_that_fit_into_its_value(count):
    def summarise(rows, done):
        for row in rows:
            row["summary"] = 1_000 * "x"
        done.append("summaries")
        return rows

    async def body(run):
        rows, done = [{} for _ in range(count)], []
        returned = await run.checkpoint("summarise", summarise, rows, done)
        await run.sleep("replay", HOUR)
        assert rows == returned
        return sum("summary" in row for row in returned), done

    assert await result_of(body) == (count, ["summaries"])


@pytest.mark.parametrize("reply", [lambda batch: batch, lambda batch: {"ok": batch[::-1]}])
async def test_a_replay_has_the_large_changes_of_rows_although_the_task_ignores_the_value(reply):
    def embed(batch):
        for row in batch:
            row["vector"] = 1_536 * [0.1]
        return reply(batch)

    async def body(run):
        rows = [{"id": n} for n in range(60)]
        await run.checkpoint("embed", embed, rows[:50])
        await run.sleep("replay", HOUR)
        return [row["id"] for row in rows if "vector" in row]

    assert await result_of(body) == list(range(50))


async def test_a_replay_has_a_change_among_any_number_of_rows():
    def flag(rows):
        rows[-1]["is_last"] = True

    async def body(run):
        rows = [{"id": n} for n in range(12_000)]
        await run.checkpoint("flag", flag, rows)
        await run.sleep("replay", HOUR)
        return rows[-1]

    assert await result_of(body) == {"id": 11_999, "is_last": True}


class Lead(pydantic.BaseModel, extra="allow"):
    name: str


@pytest.mark.parametrize("size", [1, 600_000])
async def test_a_replay_has_the_changes_of_a_models_extra_fields(size):
    def enrich(lead) -> Lead:
        lead.notes = size * "x"
        lead.tags.append("new")
        del lead.source
        return lead

    async def body(run):
        lead = Lead(name="Ann", source="web", tags=[])
        await run.checkpoint("enrich", enrich, lead)
        await run.sleep("replay", HOUR)
        return lead.model_dump() == {"name": "Ann", "tags": ["new"], "notes": size * "x"}

    assert await result_of(body)


class Document(pydantic.BaseModel):
    title: str = ""
    text: str = ""
    lines: list[Line] = []


async def test_a_replay_has_the_large_change_of_a_model_that_its_step_returns():
    def scan(document):
        document.text = 600_000 * "x"
        document.lines.append(Line(1))
        return document

    async def body(run):
        lines = (document := Document()).lines
        returned = await run.checkpoint("scan", scan, document)
        returned.lines[0].price = 2
        await run.sleep("replay", HOUR)
        assert document.lines is lines
        return len(document.text), document.model_fields_set, lines == [Line(1)]

    assert await result_of(body) == (600_000, {"text"}, True)


async def test_a_step_may_change_a_client_or_a_counter():
    client = Client()

    def fetch(client, counts, page):
        client.calls += 1
        counts["pages"] += 1

    async def body(run):
        counts = Counter()
        for page in range(3):
            await run.checkpoint("fetch", fetch, client, counts, page)
            await run.sleep("replay", HOUR)
        return counts["pages"]

    async with started(body) as execution:
        assert (await execution.result(), client.calls) == (3, 3)
        assert not (await execution.view()).warnings


async def test_concurrent_steps_may_append_to_one_list():
    async def fetch(found, page):
        await asyncio.sleep(page)
        found.append(page)

    async def body(run):
        found = []
        await asyncio.gather(*(run.checkpoint(f"page {n}", fetch, found, n) for n in (3, 1, 2)))
        await run.sleep("replay", HOUR)
        return found

    assert await result_of(body) == [1, 2, 3]


async def test_concurrent_steps_may_fill_and_return_one_large_dict():
    async def fetch(pages, page):
        await asyncio.sleep(page)
        pages[str(page)] = 100_000 * "x"
        return pages

    async def body(run):
        pages = {}
        await asyncio.gather(*(run.checkpoint(f"page {n}", fetch, pages, n) for n in (3, 1, 2)))
        await run.sleep("replay", HOUR)
        return list(map(int, pages))

    assert await result_of(body) == [1, 2, 3]


async def test_the_changes_find_their_argument_in_another_spelling():
    runs = []

    def move(source, target):
        target.append(source.pop())

    async def body(run):
        runs.append(1)
        source, target = [1, 2], []
        if len(runs) == 1:
            await run.checkpoint("move", move, target=target, source=source)
        else:
            await run.checkpoint("move", move, source, target)
        await run.sleep("replay", HOUR)
        return [source, target]

    assert await result_of(body) == [[1], [2]]


@pytest.mark.parametrize("is_unchecked", [False, True])
async def test_a_change_that_cannot_be_stored_fails_the_first_run_at_its_step(is_unchecked):
    def connect(state):
        state["client"] = Client()

    async def body(run):
        if is_unchecked:
            with run.unchecked():
                return await run.checkpoint("connect", connect, {})
        return await run.checkpoint("connect", connect, {})

    async with started(body) as execution:
        await asyncio.sleep(10)
        view = await execution.view()
    assert view.state == ("succeeded" if is_unchecked else "dead")
    assert is_unchecked or "'connect' has changed argument 1" in view.attempts[0].message


DATA = st.recursive(
    st.integers(0, 3) | st.sets(st.integers(0, 3)),
    lambda x: st.lists(x, max_size=4) | st.dictionaries(st.sampled_from(["a", "b", 1]), x),
    max_leaves=10,
)


def containers_in(value):
    if not isinstance(value, int):
        yield value
        for each in value.values() if isinstance(value, dict) else value:
            yield from containers_in(each)


@given(st.lists(DATA, max_size=3), st.booleans(), st.data())
def test_the_stored_changes_turn_the_old_arguments_into_the_new_ones(argument, is_returned, data):
    replayed = copy.deepcopy(argument)
    snapshot = Snapshot([argument])
    for _ in range(3):
        owner = data.draw(st.sampled_from(list(containers_in(argument))))
        if isinstance(owner, set):
            owner ^= data.draw(st.sets(st.integers(0, 3)))
        elif isinstance(owner, dict):
            owner.pop(data.draw(st.sampled_from(["a", "b", 1])), None)
            owner["b"] = data.draw(st.integers(0, 3) | st.lists(st.integers(0, 3)))
        else:
            kept = data.draw(st.permutations(owner))[data.draw(st.integers(0, 1)) :]
            owner[:] = kept + data.draw(st.lists(st.integers(0, 3), max_size=2))
    value = {"result": argument} if is_returned else None
    changes = [each.change for each in snapshot.changes(value, copy.deepcopy(value))]
    make_changes([replayed], changes, lambda: copy.deepcopy(value))
    assert replayed == argument
    for ours, theirs in zip(containers_in(replayed), containers_in(argument), strict=True):
        assert isinstance(ours, set) or list(ours) == list(theirs)
