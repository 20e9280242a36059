"""The engine for loops that a script writes itself: every worker has the whole state.

`loop` goes from a step's first batch to its commit; `crew` shares the batches out, also when members are lost.
"""

__all__ = [
    "batches",
    "checkpoints",
    "crew",
    "epochs",
    "generators",
    "holders",
    "kept",
    "loop",
    "order",
    "reports",
    "states",
    "streams",
]
