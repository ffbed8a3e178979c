"""Tracks leases on the leader: deadlines and expiry, heartbeats, progress."""
