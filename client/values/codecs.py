"""The classes that an application has taught Timeball with `App.codec`.

They belong to the process, because a message or a checkpoint's value has no app. A stored name only
selects among them, so no value can make a worker import or construct another class.
"""

import enum
import functools
import weakref
from collections.abc import Callable, Iterable
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any, NamedTuple, get_origin
from uuid import UUID

from timeball.client.runtime.containers import CONTAINER_TYPES
from timeball.client.values import numpy_values, pydantic_models
from timeball.client.values.annotations import attributes_of

_STANDARD = (date, time, timedelta, Decimal, UUID)
_PLAIN = (object, type(None), bool, int, float, str, bytes, bytearray)


class Codec(NamedTuple):
    """How the instances of one class and its subclasses travel."""

    cls: type
    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]
    app: str = ""

    @property
    def name(self) -> str:
        """What a stored value calls the class."""
        return f"{self.cls.__module__}:{self.cls.__qualname__}"


_by_class: dict[type, Codec] = {}
_in_use: weakref.WeakSet[type] = weakref.WeakSet()
hidden: set[type] = set()
"""The classes with a codec that msgspec would encode itself, without asking its hook."""


def register(codec: Codec) -> None:
    """Add a codec, or replace the one that the same app gave. Raises TypeError or ValueError."""
    cls = codec.cls
    if get_origin(cls) is not None or not isinstance(cls, type):
        raise TypeError(f"a codec is for a class, without type arguments, got {cls!r}")
    what = f"the codec of {cls.__qualname__}"
    if not (callable(codec.encode) and callable(codec.decode)):
        raise TypeError(f"{what} needs two functions: encode(value) and decode(encoded)")
    # A codec applies to the whole process, so it would change the values of every other app too.
    if cls in (*_PLAIN, *CONTAINER_TYPES) or any(cls.__module__ == x.__module__ for x in _STANDARD):
        raise ValueError(f"{what} would change a standard type; wrap it in a class of your own")
    other = _by_class.get(cls)
    if other is not None and other.app != codec.app and _code_of(other) != _code_of(codec):
        raise ValueError(
            f"{what} differs from that of app {other.app!r}, and the apps of a process share "
            "their codecs; give both the same functions"
        )
    # That task's decoder is built already, and would go on ignoring the codec.
    if other is None and any(cls in each.__mro__ and not find(each) for each in list(_in_use)):
        raise ValueError(f"{what} comes after a task that uses it; call app.codec before that")
    _by_class[cls] = codec
    is_taught.cache_clear()
    model_of.cache_clear()
    if issubclass(cls, (*CONTAINER_TYPES, *_STANDARD, enum.Enum, bytes)) or attributes_of(cls):
        hidden.add(cls)


def _code_of(codec: Codec) -> list[object]:
    """Compare code and not functions: a factory of apps makes new ones from the same code."""
    return [getattr(each, "__code__", each) for each in (codec.encode, codec.decode)]


def note_use(kinds: Iterable[Any]) -> None:
    """Record the parts of an annotation whose decoder a later codec could not change."""
    for cls in (get_origin(kind) or kind for kind in kinds):
        # msgspec passes a model to `plain.decode_other`, which looks for a codec at each call.
        if isinstance(cls, type) and not pydantic_models.is_model_class(cls):
            _in_use.add(cls)


def find(kind: Any) -> Codec | None:
    """Return the codec of a class or of its nearest base. numpy's arrays have one built in."""
    bases = getattr(get_origin(kind) or kind, "__mro__", ())
    if _by_class:
        for base in bases:
            if (codec := _by_class.get(base)) is not None:
                return codec
    return _of_arrays() if numpy_values.is_array_class(get_origin(kind) or kind) else None


@functools.lru_cache(maxsize=1_024)
def is_taught(cls: Any) -> bool:
    """Return whether a class has a codec, or is one of numpy's scalars."""
    return find(cls) is not None or numpy_values.is_scalar_class(cls)


@functools.lru_cache(maxsize=1_024)
def model_of(cls: Any) -> pydantic_models.Model | None:
    """Examine a Pydantic model's class once. None for one with a codec, and for any other class."""
    if pydantic_models.is_model_class(cls) and not is_taught(cls):
        return pydantic_models.Model(cls)
    return None


def named(name: str) -> Codec:
    """Return the codec with this `name`, also if its class has moved. Raises ValueError."""
    # The built-in codec is never registered, because that would have to import numpy.
    if name == "numpy:ndarray" and not any(x.name == name for x in _by_class.values()):
        return _of_arrays()
    qualname = name.partition(":")[2]
    similar = [each for each in _by_class.values() if each.cls.__qualname__ == qualname]
    found = [each for each in similar if each.name == name] or similar
    # Namesakes in different modules are ambiguous. With one full name, the latest definition wins.
    if not found or found[0].name != found[-1].name:
        raise ValueError(
            f"this process has no codec for {name}; import the module that calls app.codec for it"
        )
    return found[-1]


def _of_arrays() -> Codec:
    return Codec(numpy_values.array_class(), numpy_values.encode_array, numpy_values.decode_array)
