"""The replicated state machine. It is deterministic: no clock, randomness or I/O.

Layers, from the top: `machine`, `features`, `archived`, `snapshot`, `apply` and `queries`, `hooks`,
`store`, `indexes`, `model`, `schema`. Each imports only from those after it.
"""
