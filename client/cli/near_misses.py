"""Finds what a wrong command meant: `job logs` is `execution logs`, and `jobs ls` is `job list`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from difflib import get_close_matches

import click

from timeball.client.cli.command_list import BUILT_IN

_MAX_SUGGESTIONS = 3
_SYNONYMS = (
    "get show status info inspect describe view result",
    "list ls search find",
    "create enqueue add put new submit run call",
    "update set put edit change reschedule",
    "cancel delete remove revoke terminate purge empty discard stop kill rm clear flush shutdown",
    "retry replay rerun requeue restart",
    "pause quiet suspend disable",
    "resume unpause enable",
    "logs output tail",
    "check validate verify",
)
_RELATED = {
    "job": ("execution",),
    "execution": ("job",),
    "schedule": ("job",),
    "task": ("job", "execution"),
    "dead": ("execution",),
    "deploy": ("versions",),
    "versions": ("deploy",),
}
"""For a group, the others whose commands act on the same things."""
_HABITS = {
    "--help": ("help",),
    "--version": ("version",),
    "dev": ("start", "run", "up", "ui", "web", "flower", "dashboard", "cluster start"),
    "server": ("start", "cluster start"),
    "worker": ("start", "run", "beat", "scheduler", "workers start", "workers run"),
    "workers": ("inspect", "control"),
    "cluster status": ("status", "health", "ping", "info", "nodes"),
    "top": ("monitor", "flower", "dashboard"),
    "dead": ("dlq", "failed", "dead-letters"),
    "execution": ("runs", "history"),
    "schedule": ("cron", "crontab", "periodic", "beat"),
    "schedule trigger": ("schedule run-now",),
    "apikey": ("key", "keys", "token"),
    "queue empty": ("purge",),
    "dead purge": ("purge",),
}
"""For a command, what people type for it who know other tools."""


def did_you_mean(context: click.Context, group: Sequence[str], words: Sequence[str]) -> str:
    """Return a sentence, with a leading space, for words that are no command of a group; or ""."""
    found = _Commands(context.find_root()).meant(" ".join(group), [x.lower() for x in words])
    quoted = [f"`timeball {path}`" for path in dict.fromkeys(found)][:_MAX_SUGGESTIONS]
    return f" Did you mean {' or '.join(quoted)}?" if quoted else ""


def synonyms(verb: str) -> list[str]:
    """List the verbs that commands use for the same action."""
    return [other for line in _SYNONYMS if verb in line.split() for other in line.split()]


class _Commands:
    """Searches the tree of commands. A command's path is its words after `timeball`."""

    def __init__(self, root: click.Context) -> None:
        self._root = root

    def meant(self, group: str, words: Sequence[str]) -> list[str]:
        word = words[0]
        following = "".join(words[1:2])
        if group:
            return self._in_group(group, word) or self._taking_argument(group, word)
        top = self._names("")
        # A known verb is no misspelled group: the steps below look for a command of that name.
        if groups := _habits(word) or ([] if synonyms(word) else _similar(word, top, 0.8)):
            return self._in_group(groups[0], following) or groups
        for noun in _similar(following, top, 0.8):  # as in `list jobs`
            if found := self._in_group(noun, word):
                return found
        return self._among(list(BUILT_IN), word) or _similar(word, top, 0.6)

    def _in_group(self, group: str, word: str) -> list[str]:
        if word in self._names(group):
            return [f"{group} {word}"]
        return _habits(f"{group} {word}") or self._among([group, *_RELATED.get(group, ())], word)

    def _among(self, groups: Sequence[str], word: str) -> list[str]:
        """Look for the word itself, then for its synonyms, and then for a typing error."""
        commands = [(group, name) for group in groups for name in self._names(group)]
        similar = _similar(word, (name for _, name in commands), 0.65)
        for wanted in ([word], synonyms(word), similar):
            if found := [f"{group} {name}" for group, name in commands if name in wanted]:
                return found
        return []

    def _taking_argument(self, group: str, word: str) -> list[str]:
        """The word may be a top-level command, an id or a module."""
        if word in self._names(""):
            return [word]
        if word[:1].isdigit():
            return self._in_group(group, "get")[:1]
        return ["worker"] if group == "workers" else []

    def _names(self, path: str) -> list[str]:
        """List the visible commands of a group. Anything else has none."""
        command: click.Command | None = self._root.command
        for name in path.split():
            if not isinstance(command, click.Group):
                return []
            command = command.get_command(self._root, name)
        if not isinstance(command, click.Group):
            return []
        hidden = [name for name, inner in command.commands.items() if inner.hidden]
        return [name for name in command.list_commands(self._root) if name not in hidden]


def _habits(typed: str) -> list[str]:
    return [path for path, habits in _HABITS.items() if typed in habits]


def _similar(word: str, names: Iterable[str], cutoff: float) -> list[str]:
    return get_close_matches(word, list(names), 1, cutoff)
