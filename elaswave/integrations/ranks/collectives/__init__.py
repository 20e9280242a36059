"""The collectives that a script calls in its batches. Begin with `batch_collectives`."""
