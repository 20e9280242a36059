"""The engines that compute a step: a script's own loop, that loop with a sharded model, layers, or DeepSpeed."""
