"""The store's indexes: jobs by id, idempotency keys, request deduplication."""
