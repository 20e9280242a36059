"""A step of a framework's ranks: its rounds, hooks, fillers and float sums. Begin with `step`."""
