"""The shop's tasks. `manage.py timeball_worker` imports the tasks module of each installed app."""

import logging
from datetime import timedelta

from asgiref.sync import sync_to_async
from django.core.mail import send_mail

from shop import payments
from shop.jobs import app
from shop.models import Order, Product, Subscription
from timeball import Cron, Debounce, Retry, TaskRun, Workflow, current_execution

log = logging.getLogger(__name__)


def checkout(order_id: int, card: str) -> Workflow[None]:
    """Return the workflow of an order: take the payment, render the invoice, and mail it."""
    payment = charge.step(order_id, card)
    invoice = render_invoice.step(order_id, payment.output)
    return Workflow(send_invoice.step(order_id, invoice.output), name="checkout")


@app.task(retry_on=ConnectionError, soft_timeout=timedelta(seconds=20), sensitive=["card"])
def charge(order_id: int, card: str) -> str:
    """Take the payment. A task may run twice; the idempotency key prevents a second payment."""
    order = Order.objects.get(pk=order_id)
    reference = payments.charge(card, order.total_cents, idempotency_key=f"order-{order_id}")
    Order.objects.filter(pk=order_id).update(status=Order.Status.PAID)
    log.info("order %d is paid", order_id)
    current_execution().follow_up(notify_warehouse.step(order_id))
    return reference


@charge.on_failure
def mark_failed(run: TaskRun) -> None:
    """Give up on the order: its card was declined, or the last attempt has failed."""
    unpaid = Order.objects.filter(pk=run.arguments["order_id"], status=Order.Status.NEW)
    unpaid.update(status=Order.Status.FAILED)


@app.task(run_in="process")
def render_invoice(order_id: int, payment: str) -> str:
    """Render the invoice. A real one is a PDF, and CPU-bound work belongs in a process."""
    order = Order.objects.get(pk=order_id)
    return f"{order.product.name}: {order.total_cents / 100:.2f} EUR, paid with {payment}"


@app.task(aliases=["shop.tasks.send_receipt"])  # pending jobs may still have its earlier name
def send_invoice(order_id: int, invoice: str) -> None:
    """Mail the invoice to the customer."""
    send_mail(f"Order {order_id}", invoice, None, [Order.objects.get(pk=order_id).email])


@app.task
async def notify_warehouse(order_id: int) -> None:
    """Ask the warehouse to ship the order. Tasks may be async."""
    order = await Order.objects.select_related("product").aget(pk=order_id)
    subject = f"Ship order {order_id}"
    await sync_to_async(send_mail)(subject, order.product.name, None, ["warehouse@example.com"])


@app.task(debounce=Debounce(delay=timedelta(seconds=2), max_wait=timedelta(minutes=1), per="name"))
def render_listing(name: str) -> None:
    """Render a product's line of the catalogue, once after a burst of changes."""
    price_cents = Product.objects.get(name=name).price_cents
    Product.objects.filter(name=name).update(listing=f"{name}: {price_cents / 100:.2f} EUR")


@app.task(retry=Retry(max_attempts=1))
def send_catalogue(email: str) -> None:
    """Mail the catalogue. It is not retried, because tomorrow brings the next one."""
    listings = Product.objects.order_by("name").values_list("listing", flat=True)
    send_mail("Today's catalogue", "\n".join(listings), None, [email])


@app.task
def sync_subscription(subscription_id: int) -> None:
    """Make a customer's schedule match the database, in whichever order requests have committed."""
    name = f"catalogue-{subscription_id}"
    if found := Subscription.objects.filter(pk=subscription_id).first():
        send_catalogue.put_schedule(name, Cron("0 7 * * *", found.time_zone), found.email)
    else:
        send_catalogue.delete_schedule(name)


@app.task
def report_orders(status: str) -> None:
    """Tell the owner how many orders have a status."""
    count = Order.objects.filter(status=status).count()
    send_mail(f"Orders that are {status}: {count}", "", None, ["owner@example.com"])


report_orders.declare_schedule("failed-orders", Cron("0 18 * * *", "Europe/Berlin"), "failed")
report_orders.declare_schedule("paid-orders", Cron("0 8 * * mon", "Europe/Berlin"), "paid")
