"""Sums, norms and digests with the same bits on any number of workers.

`threads` asks for deterministic kernels. `attention` takes a faster kernel, `masked_attention` makes better use of a
slow one, and `exemptions` runs operations that have no deterministic one. `script/loop/gradients/kernels` is the loop's
side.
"""
