"""The objects that a job's program holds: the model, the optimizer, and attempts at steps."""
