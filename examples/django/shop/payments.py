"""Stands in for a payment provider's library. Like a provider's sandbox, it has test cards."""

DECLINED_CARD = "4000000000000002"


class Declined(Exception):
    """The bank has refused the payment. Trying again does not help."""


def charge(card: str, cents: int, idempotency_key: str) -> str:
    """Take a payment and return its reference. A real provider may raise `ConnectionError`."""
    if card == DECLINED_CARD:
        raise Declined(f"the bank has declined {cents} cents on card {card}")
    return f"payment-{idempotency_key}"
