"""Writes a workload to files, for a rival that runs in an environment without ElasWave.

- `model.py`: the function `loss(tensors, inputs, targets)`, in plain torch. It is traced from the model, layer by
  layer, so it has the same operations and the same bits. Layers of a fixed time sleep as they do here.
- `model.pt`: the initial `parameters`, the options of `adamw`, each layer's `tensors`, and among those the `masks` of
  dropout, which the rival draws for each micro-batch.
- `batches.pt`: inputs, targets, and the keys of the masks, by step and micro-batch. After its last step it repeats.
"""

import inspect
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any

import torch
from torch.fx.experimental.proxy_tensor import make_fx

from elaswave.engines.pipeline.layers.dropout import set_streams
from elaswave.lab.bench.workloads import fixed_time
from elaswave.lab.bench.workloads.fixed_time_layers import FixedTimeLayer
from elaswave.lab.bench.workloads.workload import Workload
from elaswave.state.rng_resharding import key_of

STEPS_MAX = 1000
BATCH_BYTES_MAX = 64 << 20
IMPORTS = "from functools import partial\nfrom math import inf, nan\n\nimport torch\nfrom torch import device\n"


class _Masks:
    """Gives each dropout a tensor for its mask, which a trace then refers to."""

    def __init__(self) -> None:
        self.by_place = dict[tuple[int, int], tuple[torch.Tensor, int]]()  # by layer and site; with its threshold

    def mask(self, layer: int, site: int, shape: tuple[int, ...], keep: float) -> torch.Tensor:
        if (layer, site) not in self.by_place:
            self.by_place[layer, site] = torch.ones(shape, dtype=torch.bool), round(keep * (1 << 16))
        return self.by_place[layer, site][0]


def hand_over(workload: Workload, folder: Path) -> None:
    """Write the workload's files to a folder. It can't be trained here afterwards."""
    masks = _Masks()
    set_streams(workload.model, masks)
    source, tensors = _trace_model(workload)
    (folder / "model.py").write_text(source)
    stored = {"parameters": [*workload.model.parameters()], "tensors": tensors, "masks": [*masks.by_place.values()]}
    torch.save(stored | {"adamw": workload.adamw}, folder / "model.pt")  # one file keeps shared tensors shared
    torch.save(_batches(workload, [*masks.by_place]), folder / "batches.pt")


def _trace_model(workload: Workload) -> tuple[str, list[dict[str, torch.Tensor]]]:
    """Return the source of `model.py`, and the tensors that each of its layers names; the loss is the last layer."""
    x, targets = workload.batch(1, 0)
    functions, tensors = list[str](), list[dict[str, torch.Tensor]]()

    def trace(function: Callable[..., Any], x: Any, *others: torch.Tensor) -> tuple[str, Any]:
        """Add the trace of `function(x, *others)`; return the code that names it, and its value."""
        value = function(x, *others)  # first, so that masks are made outside of the trace
        parts = (x,) if isinstance(x, torch.Tensor) else tuple(x)

        def of_parts(*values: torch.Tensor) -> Any:
            return function(values[0] if isinstance(x, torch.Tensor) else values[: len(parts)], *values[len(parts) :])

        traced = make_fx(of_parts, pre_dispatch=True)(*parts, *others)
        number = len(functions)
        functions.append(traced.code.strip().replace("def forward(", f"def layer_{number}(", 1))
        tensors.append({node.target: getattr(traced, node.target) for node in traced.graph.find_nodes(op="get_attr")})
        return f"partial(layer_{number}, tensors[{number}])", value

    lines = ["def loss(tensors, x, targets):"]
    for layer in workload.model.stack:
        arguments = "x" if isinstance(x, torch.Tensor) else "*x"
        if isinstance(layer, FixedTimeLayer):
            call, x = trace(layer.compute, x)
            lines.append(f"x = in_fixed_time({call}, x, {layer.layer_s!r}, {layer.backward!r})")
        else:
            call, x = trace(layer, x)
            lines.append(f"x = {call}({arguments})")
    call, _ = trace(workload.mean_loss, x, targets)
    lines.append(f"return {call}({'x' if isinstance(x, torch.Tensor) else '*x'}, targets)")
    sleeps = any(isinstance(layer, FixedTimeLayer) for layer in workload.model.stack)
    head = [inspect.getsource(fixed_time), "slow_down_on_signal()"] if sleeps else []
    return "\n\n".join([*head, IMPORTS, *functions, "\n    ".join(lines)]) + "\n", tensors


def _batches(workload: Workload, places: list[tuple[int, int]]) -> list[torch.Tensor]:
    """Return the first steps' inputs, targets and keys of masks, each (steps, micro-batches, ...).

    The keys of a micro-batch are (places, samples), and `places` has the layer and the site of each dropout.
    """
    config = workload.config
    step_bytes = config.micro_batches * sum(tensor.nbytes for tensor in workload.batch(1, 0))
    steps = max(1, min(STEPS_MAX, BATCH_BYTES_MAX // step_bytes))
    batches = []
    for step, micro_batch in product(range(1, steps + 1), range(config.micro_batches)):
        samples = workload.samples(step, micro_batch)
        keys = [[key_of(config.training.seed, step, sample, *place) for sample in samples] for place in places]
        batches.append((*workload.batch(step, micro_batch), torch.tensor(keys, dtype=torch.uint64)))
    return [torch.stack(column).unflatten(0, (steps, config.micro_batches)) for column in zip(*batches, strict=True)]
