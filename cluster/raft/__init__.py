"""Raft consensus: the algorithm, its storage and transport, and group commit."""
