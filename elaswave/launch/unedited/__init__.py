"""Scripts that don't import elaswave. Nothing imports this package: the launcher loads it by name.

`frameworks` makes scripts of transformers, Accelerate and Lightning elastic. Any other script keeps its own processes,
as under torchrun, and `workers` starts all again when one is lost, on all nodes together, as `rounds` decides.
"""
