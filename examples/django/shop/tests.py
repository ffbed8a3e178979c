"""The shop's tests. Each has a cluster inside this process, so they need nothing running."""

from datetime import timedelta
from typing import Any
from unittest import mock

from django.core import mail
from django.db import transaction
from django.test import TestCase

from shop import payments, tasks
from shop.models import Order, OrderEvent, Product
from timeball.testing import ImmediateCluster, RecordingCluster

CARD = "4242424242424242"


def subjects() -> list[str]:
    return sorted(str(message.subject) for message in mail.outbox)


class CheckoutTests(TestCase):
    """`ImmediateCluster` runs each task when it is enqueued, in the test's transaction."""

    def setUp(self) -> None:
        self.cluster = self.enterContext(ImmediateCluster(retry=True, raise_errors=False))
        Product.objects.create(name="tea", price_cents=350)

    def order(self, card: str = CARD) -> Any:
        return self.client.post(
            "/orders", {"email": "a@example.com", "product": "tea", "card": card}
        )

    def outcomes_of_charge(self) -> list[str]:
        events = OrderEvent.objects.filter(task=tasks.charge.name).order_by("pk")
        return [event.outcome for event in events]

    def test_order_is_paid_invoiced_and_shipped(self) -> None:
        number = self.order().json()["id"]

        self.assertEqual(self.cluster.errors, [])
        self.assertEqual(Order.objects.get().status, "paid")
        self.assertEqual(subjects(), [f"Order {number}", f"Ship order {number}"])
        [invoice] = [message for message in mail.outbox if message.to == ["a@example.com"]]
        self.assertEqual(invoice.body, f"tea: 3.50 EUR, paid with payment-order-{number}")

    def test_request_id_reaches_the_steps_and_the_follow_up(self) -> None:
        response = self.order()

        sent = [job.headers["request_id"] for job in self.cluster.enqueued()]
        self.assertEqual(sent, [response["X-Request-Id"]] * 4)

    def test_declined_card_fails_the_order_without_a_retry(self) -> None:
        self.order(payments.DECLINED_CARD)

        self.assertEqual(self.outcomes_of_charge(), ["Declined"])
        self.assertEqual(Order.objects.get().status, "failed")
        self.assertEqual(subjects(), [])

    def test_connection_error_is_retried(self) -> None:
        with mock.patch.object(payments, "charge", side_effect=[ConnectionError, "payment-1"]):
            self.order()

        self.assertEqual(self.outcomes_of_charge(), ["ConnectionError", "ok"])
        self.assertEqual(Order.objects.get().status, "paid")

    def test_order_fails_when_the_provider_stays_down(self) -> None:
        with mock.patch.object(payments, "charge", side_effect=ConnectionError):
            self.order()

        self.assertEqual(self.outcomes_of_charge(), ["ConnectionError"] * 4)
        self.assertEqual(Order.objects.get().status, "failed")

    def test_job_with_the_earlier_task_name_still_runs(self) -> None:
        order = Order.objects.create(email="a@example.com", product_id="tea", total_cents=350)
        call = {"task": "shop.tasks.send_receipt", "args": {"order_id": order.pk, "invoice": "tea"}}

        self.cluster.client().create(queue="shop", payload=call)

        self.assertEqual(subjects(), [f"Order {order.pk}"])


class EnqueueTests(TestCase):
    """`RecordingCluster` runs nothing until the test says so."""

    def setUp(self) -> None:
        self.cluster = self.enterContext(RecordingCluster(start="2030-01-01T00:00Z"))

    def test_committed_transaction_starts_its_checkout(self) -> None:
        with transaction.atomic():
            tasks.checkout(1, CARD).enqueue()
            self.cluster.assert_not_enqueued()

        self.cluster.assert_enqueued(tasks.charge, order_id=1)

    def test_rolled_back_transaction_starts_nothing(self) -> None:
        with transaction.atomic():
            tasks.checkout(1, CARD).enqueue()
            transaction.set_rollback(True)

        self.cluster.assert_not_enqueued()

    def test_burst_of_price_changes_renders_the_listing_once(self) -> None:
        for price_cents in (300, 320, 350):
            self.client.post("/products/tea", {"price_cents": price_cents})

        job = self.cluster.assert_enqueued(tasks.render_listing, name="tea")
        self.assertEqual(job.delay, timedelta(seconds=2))
        self.cluster.advance(seconds=2)
        self.assertEqual(Product.objects.get().listing, "tea: 3.50 EUR")

    def test_subscriber_gets_the_catalogue_each_local_morning_until_unsubscribing(self) -> None:
        self.client.post("/subscriptions", {"email": "a@example.com", "time_zone": "Europe/Berlin"})
        self.cluster.advance(hours=5, minutes=59)
        self.assertEqual(subjects(), [])
        self.cluster.advance(days=1, minutes=1)
        self.assertEqual(subjects(), ["Today's catalogue"] * 2)

        self.client.post("/subscriptions", {"email": "a@example.com"})
        self.cluster.advance(days=2)
        self.assertEqual(len(mail.outbox), 2)

    def test_report_counts_the_orders_with_its_status(self) -> None:
        tea = Product.objects.create(name="tea", price_cents=350)
        for status in ("paid", "paid", "failed"):
            Order.objects.create(email="a@example.com", product=tea, total_cents=350, status=status)

        tasks.report_orders("paid")  # a task is also a plain function

        self.assertEqual(subjects(), ["Orders that are paid: 2"])
