"""What the cluster remembers about the recurring jobs and queues that are declared in code."""

from __future__ import annotations

from collections.abc import Iterator

from timeball.cluster.state.model.sizes import string_bytes
from timeball.cluster.state.schema.declarations import Declaration, QueueDeclaration

_RECORD_BYTES = 400


class Declarations:
    """Declarations by job name and by module. They are iterated in the order of their changes."""

    def __init__(self) -> None:
        self._by_name: dict[str, Declaration] = {}
        self._by_module: dict[str, set[str]] = {}
        self.size = 0
        """Their bytes in the memory budget."""
        self.queues: dict[str, QueueDeclaration] = {}
        """Those of queues, by name. The store counts their bytes."""

    def __len__(self) -> int:
        return len(self._by_name)

    def __iter__(self) -> Iterator[Declaration]:
        """Iterate over a copy, which later changes do not affect."""
        return iter(list(self._by_name.values()))

    def get(self, name: str) -> Declaration | None:
        """Return the declaration of a job name."""
        return self._by_name.get(name)

    def of_module(self, module: str) -> list[Declaration]:
        """Return a module's declarations, sorted by name."""
        return [self._by_name[name] for name in sorted(self._by_module.get(module, ()))]

    def put(self, declaration: Declaration) -> None:
        """Store a declaration in place of the one with its name."""
        self.discard(declaration.name)
        self._by_name[declaration.name] = declaration
        self.size += _size_of(declaration)
        self._by_module.setdefault(declaration.module, set()).add(declaration.name)

    def discard(self, name: str) -> None:
        """Forget a name, if it is known."""
        if (declaration := self._by_name.pop(name, None)) is not None:
            self.size -= _size_of(declaration)
            names = self._by_module[declaration.module]
            names.remove(name)
            if not names:
                del self._by_module[declaration.module]


def _size_of(declaration: Declaration) -> int:
    texts = (declaration.name, declaration.queue, declaration.module, declaration.fingerprint)
    return _RECORD_BYTES + sum(map(string_bytes, (*texts, *declaration.superseded)))
