"""One benchmark per claim. `elaswave bench NAME` runs the module `NAME` of this package; see `lab.cli.bench`.

Two other modules lie beside these: `train` has the programs of the compared workers, and `styles` the small image
generator that `configs/train/generator.toml` names. The rest is in folders:

- `harness/`: what all benches use to start processes, to time them, and to report.
- `workloads/`: the models and training loops that are timed.
- `fault_injection/`, `combinations/`: the parts of `consistency`.
- `scaling/`: the parts of `growth`.
- `continual_learning/`: the experiments of `continual`.
- `parts/`: the parts of the other benches.
"""
