"""Sums, norms and digests with the same bits on any number of workers.

`threads` asks for deterministic kernels. `attention` takes a faster kernel, `attention_overhead` times it, and
`exemptions` runs operations that have no deterministic one. `script/loop/kernels` is the loop's side.
"""
