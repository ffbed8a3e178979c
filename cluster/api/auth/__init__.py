"""Authentication by API key, and authorisation by role and queue (docs/guides/security.md)."""
