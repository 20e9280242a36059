"""The ranks that a framework's script sees, and what happens when one has no worker.

`missing_rank` has the rule. The loop's interface `script/loop/ranks.py` is answered in three layers: `mapping` knows
which worker is which rank, `waiting` has the parts and waits for a missing rank, and `ranks` takes the loop's calls.

`rank_snapshots` passes on the variables that `own_values` captures. `catch_up` is the side of a replacement, and
`replacements` its meetings with the survivors. `sharded_ranks` does all that for a sharded model, or restarts all
workers.
"""
