"""The syntax of cron expressions, which clients and nodes read with the same parser."""
