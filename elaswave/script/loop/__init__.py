"""A training loop that the script writes itself, whether every worker has the whole model or a shard of it.

`entry` leads into a loop, `loop` goes from step to step, and `step` through the batches of one.
`engine` says what they need of an engine.
"""
