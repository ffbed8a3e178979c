"""Finds the unfinished jobs that new code would hurt, for `timeball deploy check`."""
