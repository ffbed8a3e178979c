"""The shop's JSON API. It has no authentication, to keep the example short."""

from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.shortcuts import get_object_or_404
from django.views.decorators.http import require_POST

from shop import tasks
from shop.forms import OrderForm, PriceForm, SubscriptionForm
from shop.models import Order, OrderEvent, Product, Subscription


@require_POST
@transaction.atomic
def create_order(request: HttpRequest) -> JsonResponse:
    """Save an order. Its workflow exists if and only if this transaction commits."""
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    product = form.cleaned_data["product"]
    order = Order.objects.create(
        email=form.cleaned_data["email"], product=product, total_cents=product.price_cents
    )
    tasks.checkout(order.pk, form.cleaned_data["card"]).enqueue()
    return JsonResponse({"id": order.pk}, status=202)


def get_order(_request: HttpRequest, order_id: int) -> JsonResponse:
    """Show an order's status, and what its tasks have done."""
    order = get_object_or_404(Order, pk=order_id)
    events = OrderEvent.objects.filter(order=order).order_by("pk")
    shown = list(events.values("task", "outcome", "request_id"))
    return JsonResponse({"status": order.status, "events": shown})


@require_POST
async def set_price(request: HttpRequest, name: str) -> JsonResponse:
    """Create or change a product. There is no transaction, so the job is created directly."""
    form = PriceForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    await Product.objects.aupdate_or_create(name=name, defaults=form.cleaned_data)
    job = await tasks.render_listing.aenqueue(name)
    return JsonResponse({"job": job.id}, status=202)


@require_POST
@transaction.atomic
def set_subscription(request: HttpRequest) -> JsonResponse:
    """Start, change or end a subscription."""
    form = SubscriptionForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    email, time_zone = form.cleaned_data["email"], form.cleaned_data["time_zone"]
    found, _ = Subscription.objects.update_or_create(email=email, defaults={"time_zone": time_zone})
    tasks.sync_subscription.enqueue(found.pk)
    if not time_zone:
        found.delete()
    return JsonResponse({}, status=202)
