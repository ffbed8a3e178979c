"""With the same code, an item that joins a live list gets nothing that was meant for another."""

import pytest

from support.agents.frameworks import FRAMEWORKS
from support.agents.model_server import Say
from timeball.client import CheckpointMismatch, current_execution
from timeball.client.agents import checkpointed


@pytest.mark.parametrize(
    ("first", "later", "state"),
    [
        pytest.param([1, 2], [1, 2], "succeeded", id="the same"),
        pytest.param([1, 2], [1, 3], "retry", id="the last is replaced"),
        pytest.param(["a", "b"], ["c", "b"], "retry", id="the first is replaced"),
        pytest.param([1, 2], [1, 2, 3], "retry", id="one is added"),
    ],
)
def test_checkpointed_calls_must_keep_their_items(jobs, first, later, state):
    @checkpointed
    async def quote(item) -> None:
        effects.append(item)

    async def body():
        for item in items:
            await quote(item=item)
        await current_execution().receive("go")

    items, effects = first, []
    jobs.start(body)
    items = later
    assert (jobs.send("go", None), effects) == (state, first)


@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize("approves_each", [False, True])
def test_a_draft_for_a_new_ticket_needs_its_own_approval(jobs, model, framework, approves_each):
    async def body():
        for ticket in tickets:
            await framework(model.url)(f"Answer ticket {ticket}.")
            if approves_each or ticket == tickets[-1]:
                await current_execution().receive("approval")
        await current_execution().checkpoint("send", sent.extend, tickets)

    tickets, sent = [1], []
    model.script += [Say()] * 2
    jobs.start(body)
    tickets.append(2)
    jobs.send("approval", None)
    assert not sent
    if approves_each:
        assert (jobs.send("approval", None), sent) == ("succeeded", [1, 2])
    else:
        assert isinstance(jobs.cluster.errors[0], CheckpointMismatch)


def test_a_rejected_row_is_not_paid_although_no_step_asks(jobs):
    async def body():
        for row in unpaid.copy():
            if await current_execution().receive("approval", bool):
                await current_execution().checkpoint(f"pay {row}", unpaid.remove, row)

    unpaid = [1041, 1042]
    jobs.start(body)
    jobs.send("approval", True)
    assert (jobs.send("approval", False), unpaid) == ("retry", [1042])
