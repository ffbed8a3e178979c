"""Event loop and process helpers that know nothing of jobs."""
