"""The replicated state machine. It is deterministic: no clock, randomness or I/O.

Layers, from the top: `machine`, `snapshot`, `apply` and `queries`, `store`, `indexes`, `model`,
`schema`. Each imports only from those after it.
"""
