"""The gradients of a loop's batches, and their sums. Begin with `sums`."""
