"""The text of the documents that several tests check."""

from pathlib import Path

_REFERENCE = Path(__file__).resolve().parents[2] / "docs" / "reference"
_PAGES = [_REFERENCE / "protocol.md", *sorted((_REFERENCE / "protocol").glob("*.md"))]

PROTOCOL = "\n".join(page.read_text("utf-8") for page in _PAGES)
"""All pages of the protocol reference."""
