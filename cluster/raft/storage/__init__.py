"""Durable Raft state: the journal, snapshot files, term and vote."""
