"""Handlers that log. A process handler must be importable."""

import logging
import os

log = logging.getLogger("app")


def log_and_end(context):
    name, ending = context.payload
    log.debug("too detailed")
    log.info("%s began", name)
    log.warning("%s is about to %s", name, ending)
    if ending == "crash":
        os._exit(3)
    if ending == "fail":
        raise ValueError(name)
