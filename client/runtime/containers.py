"""The built-in containers, for all code that looks inside a value. A new kind is added here."""

from typing import Final

DICT_TYPES: Final = (dict, frozendict)
"""These travel as maps. A `frozendict` is no subclass of `dict`."""
SEQUENCE_TYPES: Final = (list, tuple)
SET_TYPES: Final = (set, frozenset)
COLLECTION_TYPES: Final = (*SEQUENCE_TYPES, *SET_TYPES)
"""These travel as lists."""
CONTAINER_TYPES: Final = (*DICT_TYPES, *COLLECTION_TYPES)
