"""The shop's data."""

from django.db import models


class Order(models.Model):
    """An order, which a task confirms."""

    email = models.EmailField()
    confirmed = models.BooleanField(default=False)
