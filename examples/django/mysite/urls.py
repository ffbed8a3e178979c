"""The project's URLs."""

from django.urls import path
from shop import views

urlpatterns = [
    path("products/<slug:name>", views.set_price),
    path("orders", views.create_order),
    path("orders/<int:order_id>", views.get_order),
    path("subscriptions", views.set_subscription),
]
