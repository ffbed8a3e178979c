"""What an error advises for a class whose instances cannot be sent."""

from typing import Any, get_args

REMEDY = (
    "use built-in types, dataclasses, msgspec structs or Pydantic's types, or teach Timeball the "
    "class with app.codec(cls, encode, decode)"
)
ROW_REMEDY = "send the primary key of each row instead, and load the row where it is needed"
"""A codec would work, but the job would get the row as it was at the enqueue."""
_OF_DJANGO = frozenset(
    {
        "django.contrib.auth.models.AnonymousUser",
        "django.db.models.base.Model",
        "django.db.models.query.QuerySet",
    }
)


def has_rows(kind: Any) -> bool:
    """Return whether a type is or holds a model of Django or SQLAlchemy. It imports neither."""
    if not isinstance(kind, type):
        return any(map(has_rows, get_args(kind)))
    names = {f"{base.__module__}.{base.__name__}" for base in kind.__mro__}
    return hasattr(kind, "__mapper__") or not names.isdisjoint(_OF_DJANGO)
