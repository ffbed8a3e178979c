"""Bulk actions: their endpoints, and the leader's task that carries them out."""
