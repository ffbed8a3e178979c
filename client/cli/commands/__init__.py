"""The commands of `timeball`, one module per command group."""
