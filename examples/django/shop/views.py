"""Views that enqueue a task and report its result."""

from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.views.decorators.http import require_POST

from shop.models import Order
from shop.tasks import confirm


@require_POST
@transaction.atomic
def create_order(request: HttpRequest) -> JsonResponse:
    """Save an order and enqueue its confirmation, whose job is created after the commit."""
    order = Order.objects.create(email=request.POST["email"])
    return JsonResponse({"id": confirm.enqueue(order.pk).id}, status=202)


def get_confirmation(_request: HttpRequest, result_id: str) -> JsonResponse:
    """Report the task's result; 202 means that it is still pending."""
    result = confirm.get_result(result_id)
    value = result.return_value if result.status == "SUCCESSFUL" else None
    body = {"status": result.status, "value": value}
    return JsonResponse(body, status=200 if result.is_finished else 202)
