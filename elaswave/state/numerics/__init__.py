"""Sums, norms and digests with the same bits on any number of workers."""
