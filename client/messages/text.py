"""Decodes text files as editors and shells save them."""

from __future__ import annotations

import codecs

_NOT_UTF16 = "it has a UTF-16 byte order mark but is not UTF-16 text; save the file as UTF-8"


def decode_text(data: bytes, errors: str = "strict") -> str:
    """Decode UTF-8, with or without a byte order mark, or UTF-16 with one.

    Line ends become ``\\n``. Raises ValueError, naming the line, for any other encoding,
    unless `errors` names another error handler for UTF-8.
    """
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    # In UTF-16 every ASCII character has a zero byte, and every file we read has such characters.
    if is_utf16 and len(data) > len(codecs.BOM_UTF16) and b"\0" not in data:
        raise ValueError(_NOT_UTF16)
    try:
        text = data.decode("utf-16") if is_utf16 else data.decode("utf-8", errors)
    except UnicodeDecodeError as error:
        if is_utf16:
            raise ValueError(_NOT_UTF16) from None
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not UTF-8 text; save the file as UTF-8") from None
    if "\0" in text:
        raise ValueError("it is not UTF-8 text; save the file as UTF-8")
    return text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n")
