"""DeepSpeed alone, without anything of ours: reads a universal checkpoint, goes on, and writes one."""

import json
import os
import sys
from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from support.models import tied_pipeline
from support.scripts import deepspeed_script
from torch.nn.functional import cross_entropy

from elaswave.config import load
from elaswave.lab.bench.workloads.workload import Workload

ZERO = {"zero_optimization": {"stage": 1}, "checkpoint": {"load_universal": True}}


def go_on(engine: Any, steps: int) -> dict[int, float]:
    """Loss of every step that is left, in one process."""
    losses = {}
    for step in range(engine.global_steps + 1, steps + 1):
        total = 0.0
        for number in range(7):
            torch.manual_seed(deepspeed_script.seed(step, number))
            x, y = deepspeed_script.batch(step, number)
            loss = cross_entropy(engine(x), y)
            engine.backward(loss)
            engine.step()
            total += float(loss) / 7
        losses[step] = total
    return losses


def go_on_with_text(engine: Any, config: str, steps: int) -> dict[int, float]:
    """Loss of as many steps of a PipelineModule, with the samples that a run with this config has in them."""
    workload, losses = Workload(load(config)), {}
    for step in range(engine.global_steps + 1, engine.global_steps + 1 + steps):
        batches = [workload.batch(step, number) for number in range(workload.config.micro_batches)]
        losses[step] = float(engine.train_batch(iter(batches)))
    return losses


def train_by_sections(config: dict[str, Any]) -> list[list[float]]:
    """The weights of a small model after some steps, with the optimizer and the scheduler of a config."""
    import deepspeed

    torch.manual_seed(0)
    model = torch.nn.Linear(4, 3)
    engine, *_ = deepspeed.initialize(model=model, model_parameters=model.parameters(), config=config)
    for x in torch.randn(8, 2, 4):
        engine.backward(engine(x).square().sum())
        engine.step()
    return model.weight.tolist()


def save_universal(engine: Any, folder: Path) -> None:
    """Save as DeepSpeed does, and convert that by its own program."""
    from deepspeed.checkpoint import ds_to_universal

    engine.save_checkpoint(str(folder / "own"), tag="newest")
    options = {"num_extract_workers": 1, "num_merge_workers": 1, "keep_temp_folder": False, "strict": True}
    paths = {"input_folder": str(folder / "own" / "newest"), "output_folder": str(folder / "universal")}
    ds_to_universal.main(Namespace(**paths, **options, inject_missing_state=True))


def main(argv: Sequence[str]) -> int:
    """`WHAT CHECKPOINTS OUTPUT CONFIG`: what is `script`, `pipeline` with a run's config, or `sections` with JSON."""
    what, folder, output, config = argv
    os.environ |= {"RANK": "0", "WORLD_SIZE": "1", "LOCAL_RANK": "0", "DS_ACCELERATOR": "cpu"}
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    torch.set_num_threads(1)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    deepspeed.init_distributed(dist_backend="gloo")
    if what == "script":
        engine = deepspeed_script.build(deepspeed_script.SETTINGS | ZERO)
        engine.load_checkpoint(folder)
        engine.module[0].step.fill_(0.1)  # DeepSpeed restores no buffers from universal checkpoints
        found: object = go_on(engine, steps=12)
    elif what == "sections":
        found = [*map(train_by_sections, json.loads(config))]
    else:
        engine = tied_pipeline.engine({**tied_pipeline.SETTINGS, **ZERO})
        engine.load_checkpoint(folder)
        weights = {name: parameter.tolist() for name, parameter in engine.module.named_parameters()}
        found = {"weights": weights, "losses": go_on_with_text(engine, config, steps=2)}
        save_universal(engine, Path(output).parent)
    Path(output).write_text(json.dumps(found))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
