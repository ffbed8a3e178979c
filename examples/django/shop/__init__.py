"""A shop whose slow work runs as Timeball tasks."""
