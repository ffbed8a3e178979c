"""Batch tasks that other processes can import."""

import os
from datetime import timedelta

from timeball.client import App, Retry, current_execution

app = App("batches")


class Throttled(Exception):
    def __init__(self):
        self.status, self.headers = 429, {"Retry-After": "60"}


@app.batch(size=8, wait=timedelta(milliseconds=200), run_in="process", retry=Retry(max_attempts=1))
def in_process(words: list[str]) -> list[tuple[str, int] | Exception]:
    if "crash" in words:
        os._exit(3)
    if "throttled" in words:
        raise Throttled
    if error := {"down": ConnectionError, "invalid": ValueError}.get(words[0]):
        raise error(len(words))
    current_execution().batch[0].warn("first")
    return [ValueError(word) if word == "bad" else (word.upper(), len(words)) for word in words]
