"""Rules for the parts of a job's definition: times, limits, headers and sensitive arguments."""
