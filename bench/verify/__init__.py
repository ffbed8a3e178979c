"""Recorded histories, and the checkers that judge them."""
