"""The key by which a stored value or a workflow's step names an annotation.

A key hashes the annotation's *spelling*, which is fixed here, because Python's `repr` changes. It
equals what Python 3.15 prints, so that release 0.25 computes the same keys. Releases up to 0.24
hashed the `repr` of older Pythons, so an annotation also has *earlier keys*:

    list[Order | None]    was that, or list[typing.Optional[Order]], as the program had written it
    pathlib.Path          was pathlib._local.Path in Python 3.13
    an alias, as NDArray  was what it stands for, because Python 3.11 has no `type` statement
"""

import enum
import hashlib
import re
import sys
from collections.abc import Iterable
from itertools import islice, product
from pathlib import Path
from types import GenericAlias, NoneType
from typing import Annotated, Any, Literal, NewType, Union, get_args, get_origin

from timeball.client.values.annotations import AS_DICT, LISTS, expand, is_alias, members, parts

_MAX_SPELLINGS = 256
"""Each union within an annotation doubles their number."""
_FAMILIES: dict[Any, type] = {**dict.fromkeys(LISTS, list), **dict.fromkeys(AS_DICT, dict)}


def keys_of(kind: Any) -> list[str]:
    """Return an annotation's key, and then its earlier keys."""
    spellings = _joined("[{}]", map(_of_essence, essence_of(kind)))
    spellings += [text.replace("pathlib.", "pathlib._local.") for text in spellings]
    return list(map(_hash, dict.fromkeys(spellings)))


def essence_of(kind: Any) -> list[Any]:
    """Return the members of a union but None, each kind of list or map as (class, arguments)."""
    essence: list[Any] = []
    for each in members(kind):
        origin = get_origin(each)
        if origin in _FAMILIES:
            essence.append((_FAMILIES[origin], get_args(each)))
        elif each is not NoneType:
            essence.append(each)
    return essence


def _hash(spelling: str) -> str:
    text = re.sub(r"0x\w+", "", spelling)  # the addresses of validators
    text = re.sub(r"__(mp_)?main__", _script_name(), text)
    return hashlib.blake2b(text.encode(), digest_size=6).hexdigest()


def _script_name() -> str:
    """Return the name that the main module has when it is imported."""
    main = sys.modules["__main__"]
    spec = getattr(main, "__spec__", None)
    return str(spec.name) if spec else Path(getattr(main, "__file__", "")).stem


# Each function below returns all spellings of a part, and first the one that new keys hash.


def _of_essence(part: Any) -> list[str]:
    if isinstance(part, tuple):
        return _joined("({},)" if len(part) == 1 else "({})", map(_of_essence, part))
    if not isinstance(part, type) or part is Any:
        return _without_alias_module(part)
    word = "class"
    if issubclass(part, enum.Enum):
        word = "flag" if issubclass(part, enum.Flag) else "enum"
    return [f"<{word} '{_name(part) if word == 'class' else part.__name__}'>"]


def _of_argument(part: Any) -> list[str]:
    origin = get_origin(part)
    args = get_args(part)
    if origin is Union:
        return _of_union(args)
    if origin is Literal:
        return [f"typing.Literal[{', '.join(map(repr, args))}]"]
    if origin is Annotated:  # the metadata is spelled by its library, and not by Python
        metadata = [[repr(each)] for each in args[1:]]
        return _joined("typing.Annotated[{}]", [_without_alias_module(args[0]), *metadata])
    if is_alias(part):
        name = _name(origin or part)
        named = _joined(name + "[{}]", map(_of_argument, args)) if args else [name]
        is_recursive = any(is_alias(each) and each in parts(expand(each)) for each in parts(part))
        return named if is_recursive else named + _of_argument(expand(part))
    if origin is not None and hasattr(part, "__args__"):
        spell = _of_argument if isinstance(part, GenericAlias) else _without_alias_module
        return _joined(_name(part) + "[{}]", list(map(spell, args)) or [["()"]])
    if isinstance(part, type | NewType) or origin is not None:
        return [_name(part)]
    return ["..." if part is ... else repr(part)]


def _without_alias_module(part: Any) -> list[str]:
    spellings = _of_argument(part)
    if is_alias(part) and not get_args(part):
        spellings[0] = part.__name__
    return spellings


def _of_union(args: tuple[Any, ...]) -> list[str]:
    with_bars = [["None"] if each is NoneType else _of_argument(each) for each in args]
    others = [each for each in args if each is not NoneType]
    if len(others) == 1:
        earlier = _joined("typing.Optional[{}]", map(_of_argument, others))
    else:
        earlier = _joined("typing.Union[{}]", map(_of_argument, args))
    return _joined("{}", with_bars, " | ") + earlier


def _name(part: Any) -> str:
    return f"{part.__module__}.{part.__qualname__}".removeprefix("builtins.")


def _joined(template: str, spellings: Iterable[list[str]], separator: str = ", ") -> list[str]:
    combinations = islice(product(*spellings), _MAX_SPELLINGS)
    return [template.format(separator.join(each)) for each in combinations]
