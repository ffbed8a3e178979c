"""An application that makes the cluster store every kind of digest.

It runs on every release since 0.13.0. Add scenarios, but never change one that is recorded.
"""

from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import UUID

import pydantic

from timeball.client import App, current_execution
from timeball.client import messages as m

app = App("shop")
TIME = datetime(2090, 1, 1, tzinfo=UTC)
RETRY = m.Retry(3, non_retryable_errors=("KeyError",))
EXCLUDED = [m.DatesExcluded([date(2091, 1, 1)]), m.WindowExcluded("* 1 * * *")]
RULES = [m.EveryRule(interval_ms=3_600_000), m.CronRule("@daily"), m.AtRule([TIME])]
TIMETABLES = [
    m.Every(interval_ms=60_000, start=TIME),
    m.Cron("0 3 * * *", "Europe/Berlin", start=TIME, exclude=EXCLUDED),
    m.Union(RULES, start=TIME, max_runs=2),
]
OPTIONS = {"retry": RETRY, "priority": 7, "partition_key": "p", "concurrency_key": "c"}
OPTIONS |= {"tags": ["b", "a"], "requires": ["gpu"], "timeout_ms": 60_000}
OPTIONS |= {"cleanup_timeout_ms": 9_000, "hold_key": False}


class Customer(pydantic.BaseModel):
    name: str
    country: str = "DE"


@dataclass
class Order:
    id: UUID
    customer: Customer
    total: Decimal
    shelves: frozenset[int]
    due: datetime = TIME
    weight: float = 1.5


ORDER = Order(UUID(int=1), Customer(name="ann"), Decimal("1.50"), frozenset({8, 1}))


@app.task(name="ship")
async def ship(order: Order) -> None: ...


@app.task(name="mail", sensitive=["password"], **OPTIONS)
async def mail(to: str, password: str) -> None:
    """Send a mail."""


for number, timetable in enumerate(TIMETABLES):
    ship.declare_schedule(f"größe {number}", timetable, ORDER)
mail.declare_schedule("mail", TIMETABLES[0], "ann", "secret")


async def charge(order: Order) -> None: ...


@app.task(name="fulfil")
async def fulfil() -> None:
    run = current_execution()
    await run.checkpoint("charge", charge, ORDER)
    await run.checkpoint("charge", str, (b"x", None, {"b", "a"}))
    if hasattr(run, "scope"):  # since 0.14.0
        with run.scope("outer" * 30), run.scope("inner" * 30):
            await run.checkpoint("long name", str, 1)
    await mail.with_options(idempotency_key="recipient").submit(run.client, "ann", "secret")
    await run.client.create_many([m.NewJob("q", ship.envelope(ORDER))])
    await run.client.create_workflow({"a": m.NewJob("q", 1, retry=RETRY)})
    for each in TIMETABLES:
        await run.client.put_job("put", schedule=each, retry=RETRY)
    await run.call("child", ship.step(ORDER))


async def creates(client):
    """Each create has a request checksum, and an idempotency fingerprint or a debounce digest."""
    variants = [
        {"schedule": each} for each in (None, m.At(TIME), m.After(delay_ms=1_000), *TIMETABLES)
    ]
    variants += [OPTIONS, {"idempotency": m.Idempotency(scope="queue"), "expires_at": TIME}]
    variants += [{"debounce": m.Debounce("k", delay_ms=1_000, per="order")}]
    for number, options in enumerate(variants):
        keys = {"idempotency_key": f"key {number}", "request_id": f"request {number}"}
        await client.create(queue="q", payload=ship.envelope(ORDER), **keys, **options)


async def workflow(client):
    steps = {"a": m.NewStep("q", {"z": 1, "a": 2}, **OPTIONS), "b": m.NewStep("q", after=("a",))}
    await client.create_workflow(steps, idempotency_key="flow", request_id="flow")


SCENARIOS = [creates, workflow]

if hasattr(App, "limit"):  # since 0.15.0
    tenants = app.limit("tenants", max_concurrency=5)
    partners = app.limit("partners", max_concurrency=5, sensitive=True)

    @app.task(name="sync", limits=[tenants.per("key"), partners.per("key")], deadline_ms=60_000)
    async def sync(key: str) -> None: ...

    sync.declare_schedule("sync", TIMETABLES[0], "long" * 100)

    async def keys_of_limits_and_batches(client):
        batch = m.Batch(5, key=m.tasks.batch_key([{"z": 1, "a": 2}], True))
        limits = [tenants.key("long" * 100), partners.key(("a/b", 1))]
        keys = {"idempotency_key": "limited", "request_id": "limited"}
        await client.create(queue="q", task="t", limits=limits, batch=batch, **keys)

    async def call_by_name(client):
        options = {"idempotency_key": "named", "idempotency": m.Idempotency(scope="queue")}
        args = {"to": "ann", "password": "secret"}
        await client.enqueue_task("mail", args, request_id="named", schedule=m.At(TIME), **options)

    async def keyed_message(client):
        job = m.NewJob("q", idempotency_key="cart")
        await client.send_or_start(job, "add", ORDER, message_id="click")

    SCENARIOS += [keys_of_limits_and_batches, call_by_name, keyed_message]
