"""One benchmark per claim, measured in turns with other systems.

`lab.cli.bench` runs each by its name. The other modules have the tools that the benchmarks share, and their parts,
such as the experiments of `continual`, which are functions of a seed and a size.
"""
