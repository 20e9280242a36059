"""What computes a step: a script's own loop, the same with a sharded model, layers, or DeepSpeed."""
