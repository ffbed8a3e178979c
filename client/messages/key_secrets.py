"""Generates and hashes the secret text of API keys."""

import hashlib
import secrets


def generate_key() -> str:
    """Return a new key of 256 random bits. The prefix lets secret scanners recognise it."""
    return "tb_" + secrets.token_urlsafe(32)


def key_digest(key: str) -> bytes:
    """Return the SHA-256 hash under which a key is stored."""
    return hashlib.sha256(key.encode()).digest()
