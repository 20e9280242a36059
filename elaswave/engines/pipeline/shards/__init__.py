"""What a worker keeps of the training's state: weights, gradient sums, its shard, snapshots, and checkpoints."""
