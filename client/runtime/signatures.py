"""Reads the signatures of users' functions."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from types import FunctionType
from typing import Any

from timeball.client.runtime.lazy_imports import is_pending, without_pending


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Unlike `inspect.signature`, accept annotations whose names are not defined, or not yet.

    A lazily imported name counts as not defined yet: its module may import the one being loaded.
    """
    inner = function
    if follow_wrapped:
        inner = inspect.unwrap(function, stop=_has_own_signature)
    if type(inner) is FunctionType and not hasattr(inner, "__signature__"):
        function = _without_lazy_names(inner)
    return inspect.signature(
        function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF
    )


def _has_own_signature(function: object) -> bool:
    return hasattr(function, "__signature__") or inspect.ismethod(function)


def _without_lazy_names(function: FunctionType) -> FunctionType:
    annotate = function.__annotate__
    if type(annotate) is not FunctionType:
        return function
    variables = annotate.__globals__
    if not any(is_pending(variables.get(name)) for name in annotate.__code__.co_names):
        return function
    copy = _with_variables(function, function.__globals__)
    copy.__annotate__ = _with_variables(annotate, without_pending(variables))
    return copy


def _with_variables(function: FunctionType, variables: dict[str, Any]) -> FunctionType:
    return FunctionType(
        function.__code__,
        variables,
        argdefs=function.__defaults__,
        closure=function.__closure__,
        kwdefaults=function.__kwdefaults__,
    )
