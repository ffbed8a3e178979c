"""Leader-only dispatch, in memory: from a due time to a granted lease."""
