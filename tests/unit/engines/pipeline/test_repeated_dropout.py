"""A dropout that a layer calls twice draws two masks, unless the training began when it drew one."""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import torch
from support.optimizing import run_attempts
from support.stages import (
    LAYERS,
    Knot,
    Middle,
    alone,
    compute_backward,
    compute_forward,
    compute_weights,
    empty_stage,
    hold,
    layers_of,
    same_sums,
    sums_of,
)
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

import elaswave as ew
from elaswave.engines.pipeline.models.transformer import KeyedDropout, LayerSpec
from elaswave.errors import ConfigError
from elaswave.state.checkpoint.manifests import MANIFEST_FILE

ALL = ((0, LAYERS),)
WAY = [(0, 0, 2), (1, 2, 4), (0, 4, LAYERS)]


class Varied(Middle):
    def __init__(self, number: int, drop: Callable[..., torch.Tensor]) -> None:
        super().__init__(number)
        self.drop = drop

    def forward(self, parts: tuple[torch.Tensor, torch.Tensor]) -> tuple[torch.Tensor, torch.Tensor]:
        return self.drop(self.dropout, self.mix(self.norm(parts[0]))), parts[1]


def model_with(drop: Callable[..., torch.Tensor]) -> Knot:
    class Model(Knot):
        def layers(self) -> list[LayerSpec]:
            first, *_, last = super().layers()
            return [first, *(LayerSpec(partial(Varied, number, drop)) for number in range(1, LAYERS - 1)), last]

    return Model()


def once(dropout: nn.Module, x: torch.Tensor) -> torch.Tensor:
    return dropout(x).tanh()


def twice(dropout: nn.Module, x: torch.Tensor) -> torch.Tensor:
    return dropout(x).tanh() - dropout(x).tanh() + x


def interleaved_sums(model: Knot, *, checkpointing: bool = False) -> dict[int, torch.Tensor]:
    """Sums of two workers that compute two micro-batches forward, before any backward."""
    stages = [hold(empty_stage(layers_of(model), checkpointing=checkpointing), held) for held in ([0, 1, 4], [2, 3])]
    for compute in (compute_forward, compute_backward, compute_weights):
        for micro_batch in (1, 0):
            compute(stages, WAY, micro_batch, ALL)
    return sums_of(stages)


@pytest.mark.parametrize("checkpointing", [False, True])
def test_two_masks_are_the_same_on_any_worker_and_in_a_recomputation(checkpointing: bool):
    losses, sums = alone([0, 1], layers=layers_of(model_with(twice)))
    assert losses != alone([0, 1], layers=layers_of(model_with(twice)), dropout=False)[0], "equal masks would cancel"
    assert same_sums(interleaved_sums(model_with(twice), checkpointing=checkpointing), sums)


def test_a_layers_own_recomputation_gets_its_mask_again_or_is_refused():
    recomputed = partial(checkpoint, use_reentrant=False)
    assert same_sums(interleaved_sums(model_with(partial(recomputed, once))), interleaved_sums(model_with(once)))
    with pytest.raises(ConfigError, match="a checkpoint of its own"):
        interleaved_sums(model_with(partial(recomputed, twice)))


class Difference(nn.Linear):
    """Returns zeros if both calls of its dropout have one mask."""

    def __init__(self) -> None:
        super().__init__(1, 64)
        self.dropout = KeyedDropout(0.5, layer=0, site=0)

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        x = super().forward(input)
        return self.dropout(x) - self.dropout(x)


def last_loss(folder: Path, steps: int) -> float:
    """Go on from the newest checkpoint in a folder, and save the last step there."""
    sizes = [f"--training.steps={steps}", "--training.train_batch_size=4"]
    kept = [f"--checkpoint.every_steps={steps}", f"--checkpoint.folder={folder}", "--checkpoint.resume=auto"]
    with ew.join(ew.load_config(None, [*sizes, *kept])) as job:
        data = TensorDataset(torch.ones(16, 1), torch.zeros(16, 64))
        model = job.pipeline([LayerSpec(Difference)], data, loss=nn.MSELoss(reduction="sum"))
        optimizer = job.shard(partial(torch.optim.SGD, lr=0.01), model)
        run_attempts(job, model, optimizer)
        return job.loss


def test_an_older_training_keeps_its_masks_for_good_and_says_so(tmp_path: Path, capfd: pytest.CaptureFixture[str]):
    assert last_loss(tmp_path, 1) > 0
    assert last_loss(tmp_path, 2) > 0
    assert "reusing its mask" not in capfd.readouterr().err
    file = tmp_path / "step-00000002" / MANIFEST_FILE
    manifest = json.loads(file.read_text())
    del manifest["counts_draws"]
    file.write_text(json.dumps(manifest))
    assert last_loss(tmp_path, 4) == 0
    assert capfd.readouterr().err.count("reusing its mask") == 1
    assert last_loss(tmp_path, 5) == 0, "saved by this release"
