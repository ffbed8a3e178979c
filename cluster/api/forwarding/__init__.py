"""Forwards requests from a follower to the leader."""
