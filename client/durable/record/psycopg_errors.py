"""Lets the copy of a psycopg or psycopg2 error show the server's reply, such as its constraint.

Both read their `diag` from a result of libpq, which cannot be stored.
"""

from __future__ import annotations

import sys
from typing import Any


def diagnostics_of(error: Any) -> dict[str, str | None]:
    """Return the fields of an error's `diag`; none if the error is not of these libraries."""
    if not (_is_of("psycopg", type(error)) or _is_of("psycopg2", type(error))):
        return {}
    return {name: getattr(error.diag, name) for name in dir(error.diag) if name[0] != "_"}


def settable(kind: type) -> type:
    """Return the class, or for psycopg2 a subclass in which the reply is not read-only."""
    if not _is_of("psycopg2", kind):
        return kind
    names = {"__module__": kind.__module__, "__class__": property(lambda _: kind)}
    return type(kind.__name__, (kind,), names | dict.fromkeys(("diag", "pgcode", "pgerror")))


def restore_diagnostics(error: BaseException) -> None:
    """Pass the stored `diag` to psycopg 3, whose property hides that attribute."""
    if _is_of("psycopg", type(error)) and "diag" in vars(error):
        psycopg = sys.modules["psycopg"]
        stored = vars(vars(error).pop("diag"))
        texts = {field: stored.get(field.name.lower()) for field in psycopg.pq.DiagnosticField}
        info = {field: text.encode() for field, text in texts.items() if isinstance(text, str)}
        psycopg.Error.__init__(error, *error.args, info=info)


def _is_of(library: str, kind: type) -> bool:
    return issubclass(kind, getattr(sys.modules.get(library), "Error", ()))
