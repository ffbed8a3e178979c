"""Enqueues jobs inside the application's database transactions; see docs/guides/outbox.md.

`destination` chooses where a job goes, and `interface` says what each destination offers. `writer`
inserts a row on the caller's connection, and `sender` turns committed rows into jobs. A worker runs
it in a `relay`, and the writing process in `own_rows`. All SQL is in `table`, and `adapters`
executes it with each library.
"""
