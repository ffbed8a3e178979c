"""Search by content: what a term matches, and the hashes under which content is indexed.

The archive's process and the node share these rules; see docs/decisions/0040-search.md.
"""
