"""The processes that generate load: submitters and workers."""
