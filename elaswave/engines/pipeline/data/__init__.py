"""Data sets, and which samples each micro-batch has.

The samples are a pure function of seed, step and micro-batch, so no loader has a state. Begin with `microbatch`, which
has that function, and `dataset`, which has the interface and opens a config's data.

A config's files become samples in this order: `files` finds them, `tokens` reads them, `sources` checks them, and
`packing`, `blend` and `token_batches` put their samples together.
"""
