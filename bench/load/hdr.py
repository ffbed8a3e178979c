"""Writes counts in the compressed V2 format of HdrHistogram.

The `hdrhistogram` package needs a C compiler on ARM, and every node installs the benchmarks.
"""

import base64
import struct
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator

MAX_US = 3_600_000_000
DIGITS = 3
"""The significant digits of a value."""
_BITS: int = (2 * 10**DIGITS).bit_length()
"""The leading bits of a value that choose its counter."""
_PLAIN_COOKIE = 0x1C849313
_COMPRESSED_COOKIE = 0x1C849314


def encode(counts: Iterable[tuple[int, int]]) -> str:
    """Return the histogram of (microseconds, count) pairs, in Base64."""
    counters: Counter[int] = Counter()
    for value_us, count in counts:
        # The header declares `MAX_US` as the highest value, and readers size their counters by it.
        counters[_index(min(value_us, MAX_US))] += count
    body = bytearray()
    position = 0
    for index, count in sorted(counters.items()):
        if index > position:
            body.extend(_varint(position - index))  # a negative number skips empty counters
        body.extend(_varint(count))
        position = index + 1
    # After the length come the index offset, the digits, the lowest and highest value, and the
    # ratio of integer to float values.
    header = struct.pack(">IIIIQQd", _PLAIN_COOKIE, len(body), 0, DIGITS, 1, MAX_US, 1.0)
    packed = zlib.compress(header + body)
    return base64.b64encode(struct.pack(">II", _COMPRESSED_COOKIE, len(packed)) + packed).decode()


def _index(value: int) -> int:
    # This is HdrHistogram's layout: each doubling of the value adds half as many counters as the
    # first range has. Other tools decode the index, so it must not change.
    shift = max(0, value.bit_length() - _BITS)
    return (shift << (_BITS - 1)) + (value >> shift)


def _varint(number: int) -> Iterator[int]:
    """Yield the bytes of a signed number in ZigZag LEB128."""
    rest = 2 * number if number >= 0 else -2 * number - 1
    while rest >= 0x80:
        yield rest & 0x7F | 0x80
        rest >>= 7
    yield rest
