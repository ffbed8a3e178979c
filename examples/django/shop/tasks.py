"""The shop's tasks. `manage.py timeball_worker` finds the tasks module of each installed app."""

from typing import TYPE_CHECKING

import django

from shop.models import Order

if TYPE_CHECKING or django.VERSION < (6,):
    from django_tasks import task
else:
    from django.tasks import task


@task
def confirm(order_id: int) -> str:
    """Confirm an order. Running this twice does no harm."""
    order = Order.objects.get(pk=order_id)
    order.confirmed = True
    order.save()
    return f"confirmed to {order.email}"
