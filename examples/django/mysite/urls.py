"""The project's URLs."""

from django.urls import path
from shop import views

urlpatterns = [
    path("orders", views.create_order),
    path("confirmations/<result_id>", views.get_confirmation),
]
