"""A DeepSpeed script as its users write it, made elastic: a net with dropout, on random points, with a warm-up."""

import os
import signal
import sys
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.nn.functional import cross_entropy

from elaswave.config import Config, load_command
from elaswave.config.readers import note_as_read
from elaswave.integrations.deepspeed import elastic
from elaswave.state.rng_resharding import key_of

SETTINGS: dict[str, Any] = {
    "train_batch_size": 14,
    "train_micro_batch_size_per_gpu": 2,  # seven micro-batches: three ranks have two or three of them
    "gradient_clipping": 1.0,
    "optimizer": {"type": "AdamW", "params": {"lr": 1e-2, "torch_adam": True}},
    "scheduler": {"type": "WarmupLR", "params": {"warmup_num_steps": 5}},
}

_before: list[StorageWeakRef] = []
"""Memory of the engine that was built last."""


class First(nn.Module):
    """Scales by what it has seen first: a buffer that must come back."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("step", torch.zeros(()))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if not self.step:
            self.step.copy_(x[0, -1])
        return x * (1 + self.step)


def make_net() -> nn.Module:
    torch.manual_seed(3)
    return nn.Sequential(First(), nn.Linear(8, 33), nn.Tanh(), nn.Dropout(0.1), nn.Linear(33, 4))


def build(settings: dict[str, Any], kept: nn.Module | None = None) -> Any:
    """The engine, of a new net unless one is kept; there must be room for it, so the one before is gone."""
    import deepspeed

    assert all(memory.expired() for memory in _before), "the engine of before is still in memory"
    net = make_net() if kept is None else kept
    engine, *_ = deepspeed.initialize(model=net, model_parameters=net.parameters(), config=settings)
    weights = net.parameters() if kept is None else ()
    parts = [*weights, *engine.optimizer.single_partition_of_fp32_groups]
    _before[:] = [StorageWeakRef(part.untyped_storage()) for part in parts]
    return engine


def batch(step: int, number: int) -> tuple[torch.Tensor, torch.Tensor]:
    x = torch.randn(2, 8, generator=torch.Generator().manual_seed(1000 * step + number))
    x[:, -1] = step / 10
    return x, (x[:, 0] * x[:, 1] > 0).long()


def seed(step: int, number: int) -> int:
    """What the draws of a micro-batch come from."""
    return key_of(Config().training.seed, step, number)


def die_in_save(job: Any, deadly_step: int) -> None:
    from elaswave.integrations.deepspeed import checkpoints

    write = checkpoints._write_parameters

    def write_or_die(*arguments: Any) -> dict[str, int]:
        if (job.member.step, job.member.rank) == (deadly_step, 1):
            os.kill(os.getpid(), signal.SIGKILL)
        return write(*arguments)

    checkpoints._write_parameters = write_or_die


def main(argv: Sequence[str]) -> int:
    """Train with the ZeRO stage that `--run.name` tells, such as `stage-2`.

    As `saved-1` save by DeepSpeed itself; as `kept-2` build all engines around one net; as `told-1` be told to end in
    step 4; as `left-1` leave the loop after step 5; as `failed-1` raise an error within step 5.
    """
    config = load_command(argv, "deepspeed_script")
    settings = SETTINGS | {"zero_optimization": {"stage": int(config.run.name[-1])}}
    make = partial(build, kept=make_net()) if config.run.name.startswith("kept") else build
    note_as_read(config)  # the tests' config is a pipeline's
    with elastic.join(settings, make, steps=config.training.steps, config=config) as job:
        engine = job.engine
        if step := os.environ.get("KILLED_IN_SAVE"):
            die_in_save(job, int(step))
        for attempt in job.attempts():
            with attempt:
                losses = []
                for number in attempt.micro_batches:
                    x, y = batch(attempt.step, number)
                    scores = engine(x)
                    loss = cross_entropy(scores, y)
                    if config.run.name.startswith("failed") and attempt.step == 5:
                        raise ValueError("a bug that all workers meet")
                    engine.backward(loss)
                    engine.step()
                    losses.append(loss.item())
                if config.run.name.startswith("saved") and attempt.step % 2 == 0:
                    engine.save_checkpoint(f"{os.environ['ELASWAVE_RUN_FOLDER']}/saved")
                if config.run.name.startswith("told") and attempt.step == 4:
                    os.kill(os.getpid(), signal.SIGTERM)  # as a cluster does with every process of a job
            assert job.batch.num_micro_batches == 7
            if len(losses) == 7 and job.member.step == attempt.step:  # a single worker has them all
                assert abs(attempt.loss - sum(losses) / 7) < 1e-6
            if config.run.name.startswith("left") and attempt.step == 5:
                break
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
