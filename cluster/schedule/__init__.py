"""Pure calendar arithmetic: schedule rules, exclusions and time zones."""
