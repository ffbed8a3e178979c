"""The shop's data."""

from django.db import models


class Product(models.Model):
    """Something to sell."""

    name = models.SlugField(primary_key=True)
    price_cents = models.PositiveIntegerField()
    listing = models.TextField(default="")
    """Its line in the catalogue, which a task renders."""


class Order(models.Model):
    """One customer's purchase of one product."""

    class Status(models.TextChoices):
        """How far the payment is."""

        NEW = "new"
        PAID = "paid"
        FAILED = "failed"

    email = models.EmailField()
    product = models.ForeignKey(Product, models.PROTECT)
    total_cents = models.PositiveIntegerField()
    status = models.CharField(max_length=10, choices=Status, default=Status.NEW)


class OrderEvent(models.Model):
    """One attempt of a task for an order. A hook writes it, for the support team to read."""

    order = models.ForeignKey(Order, models.CASCADE)
    task = models.CharField(max_length=200)
    outcome = models.CharField(max_length=200)
    request_id = models.CharField(max_length=64)


class Subscription(models.Model):
    """A customer who gets the catalogue every morning."""

    email = models.EmailField(unique=True)
    time_zone = models.CharField(max_length=64)
