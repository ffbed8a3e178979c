"""Judges the health of this node, of the other members, and of schedules."""
