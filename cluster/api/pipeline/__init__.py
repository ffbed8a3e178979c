"""The path of every request: routing, then its handler or forwarding to the leader."""
