"""Writes the source of durable tasks whose branches and loops depend on live data.

Each reads and changes a `World`.
"""

from random import Random
from textwrap import indent

_HEAD = """\
from datetime import timedelta

from compatibility.live_data import world
from timeball.client import Retry, current_execution, task
from timeball.client.agents import checkpointed

LIMIT = timedelta(hours=31)


@task(name="effect {seed}")
def effect(*what):
    world.NOW.do(*what)


@checkpointed
async def fetch(url: str) -> None:
    world.NOW.do("fetch", url)


@task(name="main {seed}", retry=Retry(max_attempts=2, initial_ms=1_000, max_ms=1_000))
async def main():
    run, live = current_execution(), world.NOW.begin_replay()
"""
_ITEM_NAMES = "{} {{row}}", "{}_{{row}}", "{}:{{row}}", "{} for {{row}} now"


def source_of(seed):
    """Return a module with the task `main`."""
    rng = Random(seed)
    if rng.random() < 0.5:
        # It is the only live part, so no refusal of another part hides what its answers do.
        parts = [_steady, _approvals, _steady]
    else:
        kinds = _sign_up, _reminders, _payments, _dated, _steady
        parts = rng.sample(kinds, rng.randint(1, 3))
    lines = [line for number, part in enumerate(parts) for line in part(rng, number)]
    return _HEAD.format(seed=seed) + indent("\n".join(lines), "    ") + "\n"


def _effect(rng, name, arguments):
    """Return a step or an enqueue that has this effect."""
    if rng.random() < 0.3:
        return f"await effect.aenqueue({arguments})"
    return _step(name, arguments)


def _step(name, arguments):
    return f'await run.checkpoint(f"{name}", live.do, {arguments})'


def _receive(name, item="None", on_timeout=()):
    """Return the lines that set `answer`. With `on_timeout`, the wait has a limit."""
    ask = f'live.expect(f"{name}", {item})'
    if not on_timeout:
        return [ask, f'answer = await run.receive(f"{name}")']
    wait = f'answer = await run.receive(f"{name}", timeout=LIMIT)'
    return [ask, "try:", *_block([wait]), "except TimeoutError:", *_block(on_timeout)]


def _block(lines):
    return [f"    {line}" for line in lines]


def _steady(rng, number):
    step = _effect(rng, f"log part {number}", f'"log", {number}')
    sleep = f'await run.sleep("pause {number}", LIMIT)'
    return rng.choice([[step], [sleep], [step, sleep], ["pass"]])


def _contact(rng, user, suffix=""):
    update, create = rng.choice([("update", "create"), ("crm update", "crm create")])
    return [
        f"if {user} in live.contacts:",
        *_block([_step(f"{update} contact{suffix}", f'"update", {user}')]),
        "else:",
        *_block([_step(f"{create} contact{suffix}", f'"create", {user}')]),
    ]


def _sign_up(rng, _number):
    user = repr(rng.choice(["known", "new", "new"]))
    lines = _contact(rng, user, rng.choice(["", " 7"]))
    for _ in range(rng.choice([1, 1, 1, 2])):
        lines += _receive("confirmed", on_timeout=rng.choice([(), ["answer = None"]]))
    return [*lines, _effect(rng, "welcome", '"welcome"')]


def _reminders(rng, _number):
    name = rng.choice(["send reminder", "send reminder {n}", "remind"])
    remind = [_effect(rng, name, '"remind", n')]
    wait = _receive("paid", on_timeout=["pass"])
    check = ["if live.is_paid:", "    break"]
    if rng.random() < 0.2:
        check[0] = 'if await run.checkpoint("is paid", live.read, "is_paid"):'
    body = rng.choice([wait + check + remind, remind + wait + check, check + remind + wait])
    return ["for n in range(4):", *_block(body), _effect(rng, "send thanks", '"thanks"')]


def _payments(rng, _number):
    receipt = [_effect(rng, rng.choice(["send receipt {n}", "receipt"]), '"receipt", n')]
    check = ["if live.is_paid:", "    break"]
    body = _receive("payment") + rng.choice([check, check + receipt, receipt + check])
    return ["for n in range(4):", *_block(body), _effect(rng, "send parcel", '"parcel"')]


def _dated(rng, _number):
    lines = rng.choice(
        [
            [_step("report {live.day}", '"report"')],
            [_step("report", '"report", live.day')],
            ['await fetch("/rates")', 'await fetch(f"/rates/{live.day}")'],
        ]
    )
    return lines + _receive("read")


def _approvals(rng, _number):
    name_of = rng.choice(_ITEM_NAMES).format
    rows = "list(live.rows)"
    if rng.random() < 0.15:
        rows = 'await run.checkpoint("rows", live.read, "rows")'
    body = []
    if rng.random() < 0.7:
        body.append(_step(name_of("ask"), '"ask", row'))
        if rng.random() < 0.3:
            body += _contact(rng, "row", " {row}")
    elif rng.random() < 0.5:
        body.append('await effect.aenqueue("ask", row)')
    escalate = _effect(rng, rng.choice([name_of("escalate"), "escalate"]), '"escalate", row')
    on_timeout = rng.choice([(), ["continue"], [escalate, "continue"], [escalate, "continue"]])
    body += _receive(rng.choice(["approval"] * 3 + ["approval {row}"]), "row", on_timeout)
    body.append(_effect(rng, name_of("pay"), '"pay", row, answer'))
    return [f"for row in {rows}:", *_block(body)]
