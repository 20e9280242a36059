"""The state of a training, whatever the engine: sums, digests, shards with their copies, and checkpoints."""
