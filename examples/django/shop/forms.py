"""Validates the requests."""

from zoneinfo import available_timezones

from django import forms

from shop.models import Product


class PriceForm(forms.Form):
    """A product's new price."""

    price_cents = forms.IntegerField(min_value=0, max_value=1_000_000)


class OrderForm(forms.Form):
    """A new order."""

    email = forms.EmailField(max_length=254)
    product = forms.ModelChoiceField(Product.objects.all())
    card = forms.RegexField(r"^\d{12,19}$")


class SubscriptionForm(forms.Form):
    """A subscription to the catalogue. Without a time zone, it ends the subscription."""

    email = forms.EmailField(max_length=254)
    time_zone = forms.ChoiceField(
        choices=[(name, name) for name in available_timezones()], required=False
    )
