"""Sums, norms and digests with the same bits on any number of workers.

`threads` asks for deterministic kernels. `attention` takes a faster kernel, `attention_price` times it, and
`exemptions` runs operations that have no deterministic one. `script/loop/kernels` is the loop's side.
"""
