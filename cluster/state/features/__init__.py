"""The parts of the state machine that the life of an execution does not call.

Each ends with its `FEATURE` (see `hooks`), which `machine` lists. No feature imports another.
`FEATURE` needs its annotation: mypyc may check `machine` first, and then cannot infer the type.
"""
