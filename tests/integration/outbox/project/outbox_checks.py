"""Enqueues in Django's transactions, first without a worker and then with one."""

# ruff: noqa: PT009, PT027

import asyncio
import itertools
import os
import subprocess
import sys
import time
import unittest
from contextlib import suppress

import django

django.setup()

from asgiref.sync import async_to_sync  # noqa: E402
from django import test  # noqa: E402
from django.core.management import call_command  # noqa: E402
from django.db import transaction  # noqa: E402
from outbox_tasks import double, triple  # noqa: E402

from timeball.client import NotCommitted, current_sync_client, use_client  # noqa: E402
from timeball.client.django.outbox import outboxes  # noqa: E402
from timeball.client.django.outbox.models import Row  # noqa: E402
from timeball.client.testing import SyncVirtualCluster  # noqa: E402

WORK = ("-m", "django", "timeball_worker", "outbox_tasks")


def setUpModule():
    call_command("makemigrations", "--check", "--dry-run")
    for alias in ("default", "local"):
        call_command("migrate", database=alias, verbosity=0)


def jobs():
    return list(current_sync_client().jobs(queue=os.environ["QUEUE"], consistency="strong"))


class WithWorker(unittest.TestCase):
    def test_enqueue_inside_atomic_uses_the_outbox(self):
        self.assertEqual(double.enqueue(0).execution_id.count("outbox"), 0)
        with suppress(KeyError), transaction.atomic():
            lost, lost_result = double.enqueue(1), triple.enqueue(1)
            raise KeyError
        with self.assertLogs("timeball.outbox", "WARNING"), transaction.atomic("local"):
            local = double.enqueue(2)
        with transaction.atomic():
            kept, result = double.enqueue(3), triple.enqueue(3)
            awaited = async_to_sync(double.aenqueue)(4)
            with suppress(KeyError), transaction.atomic():
                double.enqueue(5)
                raise KeyError
            self.assertRaises(NotCommitted, kept.result)
        with transaction.atomic("plain"):
            triple.enqueue(6)  # this database has no outbox, so ENQUEUE_ON_COMMIT applies
        self.assertEqual(len(jobs()), 2)
        self.assertEqual([each.status().pending for each in outboxes()], [3, 1])
        self.assertEqual(triple.get_result(result.id).status, "READY")

        env = os.environ | {"TIMEBALL_API_KEY": os.environ["WORKER_KEY"]}
        with subprocess.Popen([sys.executable, *WORK], env=env) as worker:
            try:
                self.assertEqual((local.result(), kept.result()), (4, 6))
                self.assertEqual(asyncio.run(awaited.result()), 8)
                while not result.is_finished:
                    time.sleep(0.01)
                    result.refresh()
            finally:
                worker.terminate()
        self.assertEqual(result.return_value, 9)
        self.assertRaises(NotCommitted, lost.result)
        self.assertRaisesRegex(Exception, lost_result.id, lost_result.refresh)
        self.assertEqual(len(jobs()), 6)


class OtherDatabase(unittest.TestCase):
    def test_job_follows_the_transactions_of_all_databases(self):
        enqueues = (double.enqueue, async_to_sync(double.aenqueue), triple.enqueue)
        orders = [("default", "plain"), ("plain", "default"), ("default", "local")]
        for (outer, inner), enqueue in itertools.product(orders, enqueues):
            with SyncVirtualCluster() as cluster, use_client(cluster.client()):
                with transaction.atomic(outer), transaction.atomic(inner):
                    enqueue(1)
                    transaction.set_rollback(True, inner)
                with transaction.atomic(outer):
                    with transaction.atomic(inner):
                        enqueue(2)
                    transaction.set_rollback(True, outer)
                self.assertEqual(list(cluster.client().jobs()), [])
                # The row goes through the outbox, and so outlasts an outage.
                with cluster.unreachable(), transaction.atomic(outer), transaction.atomic(inner):
                    enqueue(3)
                self.assertEqual(len(jobs()), 1)


class Cancelling(unittest.TestCase):
    def test_keyed_job_follows_the_cancel_that_frees_its_key_and_others_stay_in_the_outbox(self):
        keyed = double.with_options(idempotency_key="booking")
        for enqueue in (keyed.enqueue, async_to_sync(keyed.aenqueue)):
            with SyncVirtualCluster() as cluster, use_client(cluster.client()):
                old = keyed.enqueue(1)
                for rolls_back in (True, False):
                    self.assertEqual(old.state(), "scheduled")
                    with transaction.atomic():
                        double.enqueue(0)  # its row is relayed first, with all others
                        self.assertTrue(old.cancel())
                        rows = Row.objects.count()
                        new, plain = enqueue(1), double.enqueue(2)
                        self.assertEqual(Row.objects.count(), rows + 1)
                        transaction.set_rollback(rolls_back)
                states = [double.job(job.id).state() for job in (old, new, plain)]
                self.assertEqual(states, ["cancelled", "scheduled", "scheduled"])


class InTestCase(test.TestCase):
    def test_a_test_cluster_gets_the_job_when_the_outermost_atomic_ends(self):
        with SyncVirtualCluster() as cluster, use_client(cluster.client()):
            double.enqueue(0)
            with suppress(KeyError), transaction.atomic():
                double.enqueue(1)
                raise KeyError
            with transaction.atomic():
                with transaction.atomic():
                    double.enqueue(2)
                self.assertEqual(len(jobs()), 1)
            self.assertEqual([job.payload["args"]["number"] for job in jobs()], [2, 0])


unittest.main()
