"""`run.transaction`: a checkpoint whose value commits with its function's writes.

`databases` begins a transaction with each library, `rows` has the statements, `call` runs the
function, and `interrupted` finds out whether a call that was cut short has committed.
"""
