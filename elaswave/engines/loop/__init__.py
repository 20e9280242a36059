"""The engine for loops that a script writes itself: every worker has the whole state.

`loop` goes from step to step, `step` through the batches of one; `crew` shares these out, also when members are lost.
"""
