"""An app with a codec, whose tasks a handler's process can import."""

import threading
from datetime import timedelta

import numpy as np

from timeball import App, current_execution

app = App("coded")


class Account:
    """It cannot be pickled."""

    def __init__(self, owner):
        self.owner, self.lock = owner, threading.Lock()


app.codec(Account, lambda account: account.owner, Account)


@app.task(run_in="process")
def audit(account: Account, amounts: np.ndarray) -> tuple[Account, float, list[float]]:
    run = current_execution()
    stored = run.sync.checkpoint("account", lambda: [account])
    run.sync_client.send_message(run.execution_id, "note", {"by": stored[0]})
    run.progress(np.float32(50))
    run.sync.sleep("pause", timedelta(hours=1))
    return run.sync.receive("note")["by"], amounts.sum(), amounts


@app.task
def rank(account: Account, scores: np.ndarray) -> int:
    return scores.argmax()
