"""One benchmark per claim, measured in turns with other systems.

`lab.cli.bench` runs each by its name. `__all__` has the tools that they share, and the experiments of `continual`,
which are functions of a seed and a size.
"""
