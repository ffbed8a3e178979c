"""The tasks of the Flask example. Run them with `timeball worker tasks`."""

from collections import Counter

from timeball import App

jobs = App("texts")


@jobs.task(queue="texts")
def count_words(text: str) -> dict[str, int]:
    """Count how often each word occurs."""
    return dict(Counter(text.lower().split()))
