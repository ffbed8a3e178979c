"""`Client` and `SyncClient`, with one module per resource."""
