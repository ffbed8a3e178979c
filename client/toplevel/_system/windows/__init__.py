"""The calls of Windows, which only `timeball._system` uses. Elsewhere these modules are empty."""
