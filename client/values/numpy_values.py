"""Converts numpy's scalars and arrays.

numpy is optional. Its values are recognised by their classes, so it is imported only for a value
that is an array or has been one.
"""

import base64
from contextlib import suppress
from datetime import date, timedelta
from typing import Any

import msgspec

ARRAY_KEY = "$ndarray"
"""In the form of an array, its items in C order as Base64. The other keys: "dtype" and "shape"."""


def _derives_from(cls: object, name: str) -> bool:
    bases = cls.__mro__ if isinstance(cls, type) else ()
    return any(base.__name__ == name and base.__module__ == "numpy" for base in bases)


def is_array_class(cls: object) -> bool:
    """Return whether `cls` is `numpy.ndarray` or a subclass."""
    return _derives_from(cls, "ndarray")


def is_scalar_class(cls: object) -> bool:
    """Return whether `cls` is one such as `numpy.int64`."""
    return _derives_from(cls, "generic")


def array_class() -> type:
    """Return `numpy.ndarray`. Raises ValueError without numpy."""
    try:
        import numpy as np
    except ImportError:
        raise ValueError("this is an array, which needs numpy: pip install numpy") from None
    return np.ndarray


def has_array(packed: bytes) -> bool:
    """Return whether an encoded value may hold an array."""
    return ARRAY_KEY.encode() in packed


def item_of(scalar: Any) -> Any:
    """Return the built-in value that equals a scalar; None if there is none that can travel."""
    item = scalar.item()
    if scalar.dtype.kind not in "Mm":
        return item if isinstance(item, int | float | str | bytes) else None
    if isinstance(item, int):  # finer than microseconds, or a number of months
        coarser = scalar.astype(f"{scalar.dtype.kind}8[us]")
        item = coarser.item() if coarser.astype(scalar.dtype) == scalar else None
    return item if isinstance(item, date | timedelta) and "[M]" not in scalar.dtype.str else None


def concrete_class(cls: Any) -> Any:
    """Return the class that the values of a scalar class get, such as `int64` for `integer`."""
    import numpy as np

    abstract: dict[Any, Any] = {
        np.floating: np.float64,
        np.integer: np.int64,
        np.signedinteger: np.int64,
    }
    return abstract.get(cls, cls)


def to_scalar(cls: Any, value: Any) -> Any:
    """Convert a built-in value to a scalar class. Raises ValueError."""
    import numpy as np

    if cls is np.timedelta64:
        return np.timedelta64(msgspec.convert(value, timedelta))
    with suppress(TypeError, OverflowError):
        if cls in (np.number, np.generic):
            return np.array(value)[()]
        if cls is np.bytes_:
            value = msgspec.convert(value, bytes)
        if not isinstance(value, dict | list | None):
            scalar = concrete_class(cls)(value)
            # numpy would make 1.9 the integer 1, and "false" true.
            is_parsed = scalar.dtype.kind in "iu" and isinstance(value, str)
            if scalar.dtype.kind not in "biu" or is_parsed or scalar.item() == value:
                return scalar
    raise ValueError(f"expected a value that fits {cls.__name__}")


def encode_array(array: Any) -> dict[str, Any]:
    """Return the form in which an array, or a scalar without an `item_of`, travels."""
    import numpy as np

    # The bytes of such an array are addresses in this process.
    if array.dtype.hasobject:
        raise ValueError(
            f"an array of dtype {array.dtype} holds Python objects; send its .tolist(), or give "
            "it a dtype of a fixed size with .astype(...)"
        )
    return {
        "dtype": _as_lists(np.lib.format.dtype_to_descr(array.dtype)),
        "shape": list(array.shape),
        ARRAY_KEY: base64.b64encode(array.tobytes()).decode(),
    }


def _as_lists(description: Any) -> Any:
    # The description has tuples, which would arrive as lists anyway.
    is_nested = isinstance(description, list | tuple)
    return [_as_lists(each) for each in description] if is_nested else description


def decode_array(encoded: Any) -> Any:
    """Reverse `encode_array`. A client in another language may send nested lists instead."""
    import numpy as np

    if isinstance(encoded, list):
        array = np.array(encoded)
        if array.dtype.hasobject:
            raise ValueError("expected lists of numbers or strings")
        return array
    if not isinstance(encoded, dict) or ARRAY_KEY not in encoded:
        raise ValueError(f"expected an array, got {type(encoded).__name__}")
    data = bytearray(base64.b64decode(encoded[ARRAY_KEY]))  # so that the array can be changed
    dtype = np.lib.format.descr_to_dtype(encoded["dtype"])
    return np.frombuffer(data, dtype).reshape(encoded["shape"])  # which refuses objects


def are_equal(sent: Any, decoded: Any) -> bool:
    """Return whether two arrays or scalars have the same type, dtype, shape and bytes."""
    if type(sent) is not type(decoded) or (sent.dtype, sent.shape) != (
        decoded.dtype,
        decoded.shape,
    ):
        return False
    if sent.dtype.hasobject or sent.dtype.names:  # their bytes are addresses, or have padding
        return repr(sent.tolist()) == repr(decoded.tolist())
    # Bytes are compared, because NaN is not equal to itself.
    return bool(sent.tobytes() == decoded.tobytes())
