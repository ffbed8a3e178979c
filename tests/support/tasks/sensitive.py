"""Tasks that reveal their sensitive arguments. A handler's process imports them by name."""

import logging

from timeball.client import App, Retry

app = App("pay", retry=Retry(max_attempts=1), sensitive=["card"])
log = logging.getLogger("pay")


def _decline(order: int, card: str, pin: int) -> None:
    log.warning("charging %s with %d for order %d", card, pin, order, extra={"card": card})
    try:
        raise KeyError(card)
    except KeyError as error:
        log.exception("lookup failed")
        raise ValueError(f"{card!r} and pin {pin} declined for order {order}") from error


@app.task(sensitive=["pin"])
async def in_loop(order: int, card: str, pin: int = 0) -> None:
    _decline(order, card, pin)


@app.task(sensitive=["pin"])
def in_thread(order: int, card: str, pin: int = 0) -> None:
    _decline(order, card, pin)


@app.task(sensitive=["pin"], run_in="process")
def in_process(order: int, card: str, pin: int = 0) -> None:
    _decline(order, card, pin)
