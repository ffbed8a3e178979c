"""The database that a generated task reads, and the people who answer it, day by day."""

from collections import Counter
from copy import copy
from random import Random

NOW = None
"""The `World` of the task that is running."""
_ROWS = ["1", "2", "3", "4", "5"], ["ann", "bob", "eve", "joe", "kim"], ["Ann Lee", "Bob", "Eve Li"]


class World:
    """Each day has its own random numbers, so that one release's path does not shift another's."""

    def __init__(self, seed):
        rng = Random(f"{seed}/world")
        self._seed = seed
        self._unlisted = list(rng.choice(_ROWS))
        self.rows = [self._unlisted.pop(0) for _ in range(rng.randint(2, 3))]
        self._removing = rng.sample(["pay", "escalate"], rng.randint(0, 2))
        """The effects that take their row off the list."""
        self._churn = rng.choice([0, 0, 0.15])
        self._paid_on = rng.randint(1, 7)
        self.contacts = {"known", *rng.sample(self.rows, 1)}
        self.day = 0
        self.effects = []
        self._asked = {}
        """By name and number, the item for which a receive was first made."""
        self._counts = Counter()
        self._open = None

    @property
    def is_paid(self):
        return self.day >= self._paid_on

    def begin_replay(self):
        self._counts.clear()
        return self

    def read(self, name):
        return copy(getattr(self, name))

    def do(self, kind, *details):
        self.effects.append([kind, *details])
        if kind == "create":
            self.contacts.add(details[0])
        if kind in self._removing and details[0] in self.rows:
            self.rows.remove(details[0])

    def expect(self, name, item):
        """The task calls this before each receive."""
        self._counts[name] += 1
        self._open = name, self._asked.setdefault((name, self._counts[name]), item)

    def next_day(self):
        """Change the data, and return today's message, if any. Its value is the item it is for."""
        self.day += 1
        rng = Random(f"{self._seed}/{self.day}")
        removes, adds, answers = (rng.random() < x for x in (self._churn, self._churn, 0.5))
        if removes and self.rows:
            self.rows.remove(rng.choice(self.rows))
        if adds and self._unlisted:
            self.rows.insert(rng.randint(0, len(self.rows)), self._unlisted.pop(0))
        return self._open if answers else None
