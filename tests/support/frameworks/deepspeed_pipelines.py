"""Layers and configs that DeepSpeed's own pipeline trains on two ranks.

Run it as `python -m support.frameworks.deepspeed_pipelines FOLDER`.

The folder gets the batch size and the losses of each case.
"""

import json
import os
import sys
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from support.orders import sample_ids
from torch import nn
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import Dataset, default_collate

RANKS, STEPS, SEED, MICRO_BATCH = 2, 5, 1, 2
VOCABULARY, WIDTH, LENGTH = 16, 4, 8
TOKENS = torch.randint(VOCABULARY, (24, LENGTH), generator=torch.Generator().manual_seed(0))
BASE = {
    "train_batch_size": 8,
    "train_micro_batch_size_per_gpu": MICRO_BATCH,
    "gradient_clipping": 0.0,
    "optimizer": {"type": "SGD", "params": {"lr": 0.1}},
}


class Words(nn.Module):
    """An embedding with positions, whose tied weight is a property, as in Megatron-DeepSpeed."""

    def __init__(self) -> None:
        super().__init__()
        self.words, self.positions = nn.Embedding(VOCABULARY, WIDTH), nn.Embedding(LENGTH, WIDTH)

    @property
    def words_weight(self) -> torch.Tensor:
        return self.words.weight

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.words(tokens) + self.positions.weight


class Masked(nn.Embedding):
    def forward(self, inputs: Any) -> torch.Tensor:
        assert isinstance(inputs, tuple)
        return super().forward(inputs[0]) * inputs[1][..., None]


def plain_layers(pipe: Any, first: type = nn.Embedding) -> list[Any]:
    hidden = pipe.LayerSpec(nn.Linear, WIDTH, WIDTH)
    return [pipe.LayerSpec(first, VOCABULARY, WIDTH), hidden, torch.tanh, pipe.LayerSpec(nn.Linear, WIDTH, VOCABULARY)]


def in_tuples(pipe: Any) -> list[Any]:
    """Input, output and what crosses DeepSpeed's cut are tuples of one tensor."""
    first, *_, last = plain_layers(pipe)
    return [lambda x: x[0], first, lambda x: (x,), lambda x: x[0].tanh(), last, lambda x: (x,)]


def tied_by_property(pipe: Any) -> list[Any]:
    tie = {"tied_weight_attr": "words_weight"}
    head = pipe.TiedLayerSpec("words", Words, forward_fn=lambda module, x: x @ module.words_weight.T, **tie)
    return [pipe.TiedLayerSpec("words", Words, **tie), pipe.LayerSpec(nn.Linear, WIDTH, WIDTH), torch.tanh, head]


def one_block_thrice(pipe: Any) -> list[Any]:
    first, *_, last = plain_layers(pipe)
    return [first, *(pipe.TiedLayerSpec("block", nn.Linear, WIDTH, WIDTH) for _ in range(3)), last]


def mean_loss(logits: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    return functional.cross_entropy(logits.flatten(0, 1), labels.flatten())


def masked_loss(logits: torch.Tensor, labels: Any) -> torch.Tensor:
    assert isinstance(labels, tuple)
    tokens, mask = labels
    return (functional.cross_entropy(logits.transpose(1, 2), tokens, reduction="none") * mask).sum() / mask.sum()


class Rows(Dataset):
    """Samples that `make` derives from a row of tokens and a mask, which has another number of ones in each row."""

    def __init__(self, make: Callable[[torch.Tensor, torch.Tensor], Any], collate: Any = default_collate) -> None:
        self._make, self.collate = make, collate

    def __len__(self) -> int:
        return len(TOKENS)

    def __getitem__(self, index: int) -> Any:
        return self._make(TOKENS[index], torch.arange(LENGTH) <= index % LENGTH)


def padded(samples: Sequence[Any]) -> Any:
    return tuple(pad_sequence(list(part), batch_first=True) for part in zip(*samples, strict=True))


class Case(NamedTuple):
    layers: Callable[[Any], list[Any]] = plain_layers
    data: Rows = Rows(lambda row, mask: (row, row.roll(1)))
    loss_fn: Callable[[Any, Any], torch.Tensor] = mean_loss
    settings: dict[str, Any] = BASE
    stages: int = 2


def scheduled(kind: str, **params: Any) -> Case:
    adam = {"type": "AdamW", "params": {"lr": 0.05, "torch_adam": True}}
    return Case(settings=BASE | {"optimizer": adam, "scheduler": {"type": kind, "params": params}})


ZERO = {"zero_optimization": {"stage": 1}, "zero_allow_untested_optimizer": True}
WITHOUT_TOTAL = {key: value for key, value in BASE.items() if key != "train_batch_size"}
CASES = {
    "ignored labels": Case(data=Rows(lambda row, mask: (row, row.masked_fill(~mask, -100)))),
    "rows of several lengths": Case(data=Rows(lambda row, mask: (row[mask], row[mask]), padded)),
    "labels in a tuple": Case(data=Rows(lambda row, mask: (row, (row, mask.float()))), loss_fn=masked_loss),
    "inputs in a tuple": Case(lambda pipe: plain_layers(pipe, Masked), Rows(lambda row, mask: ((row, mask), row))),
    "tuples of one": Case(in_tuples, Rows(lambda row, mask: ((row,), (row,))), lambda x, y: mean_loss(x[0], y[0])),
    "a tie by a property": Case(tied_by_property),
    "a block thrice in a stage": Case(one_block_thrice, stages=1),
    # Without ZeRO, DeepSpeed's norm in float32 covers only its first stage, and so depends on its cut.
    "clipping in one stage": Case(settings=BASE | {"gradient_clipping": 0.1}, stages=1),
    "clipping with ZeRO": Case(settings=BASE | ZERO | {"gradient_clipping": 0.1}),
    "clipping with ZeRO and a tie": Case(tied_by_property, settings=BASE | ZERO | {"gradient_clipping": 0.1}),
    "no total, two stages": Case(settings=WITHOUT_TOTAL | {"gradient_accumulation_steps": 4}),
    "no total, two replicas": Case(settings=WITHOUT_TOTAL | {"gradient_accumulation_steps": 3}, stages=1),
    **{kind: Case(settings=BASE | {"optimizer": {"type": kind}}) for kind in ("Adagrad", "RMSprop", "SGD")},
    "Adam": Case(settings=BASE | {"optimizer": {"type": "Adam", "params": {"torch_adam": True}}}),
    "StepLR": scheduled("StepLR", step_size=2),
    "MultiStepLR": scheduled("MultiStepLR", milestones=[1, 3], gamma=0.5),
    "OneCycleLR": scheduled("OneCycleLR", max_lr=0.1, total_steps=10, three_phase=True),
    "WarmupDecayLR": scheduled("WarmupDecayLR", warmup_max_lr=0.1, warmup_num_steps=2, total_num_steps=8),
    "OneCycle": scheduled("OneCycle", cycle_min_lr=0.01, cycle_max_lr=0.1, cycle_first_step_size=2),
}


def initial_values(name: str, shape: Sequence[int]) -> torch.Tensor:
    return 0.5 * torch.randn(*shape, generator=torch.Generator().manual_seed(zlib.crc32(name.encode())))


def train(case: Case) -> dict[str, Any]:
    """Train a case on the micro-batches that ElasWave would draw."""
    import deepspeed
    from deepspeed import pipe

    options = {"loss_fn": case.loss_fn, "partition_method": "uniform", "dynamic_shape": True}
    module = pipe.PipelineModule(case.layers(pipe), num_stages=case.stages, **options)
    for name, parameter in module.named_parameters():
        parameter.data.copy_(initial_values(name, parameter.shape))
    engine, *_ = deepspeed.initialize(model=module, model_parameters=[*module.parameters()], config=case.settings)
    batch_size = engine.train_batch_size()
    sizes = {"micro_batch_size": MICRO_BATCH, "train_batch_size": batch_size, "num_samples": len(case.data)}
    numbers = range(engine.grid.get_data_parallel_id(), batch_size // MICRO_BATCH, RANKS // case.stages)
    losses = []
    for step in range(1, STEPS + 1):
        ids = [sample_ids(seed=SEED, step=step, micro_batch=number, **sizes) for number in numbers]
        batches = [case.data.collate([case.data[index] for index in indices]) for indices in ids]
        losses.append(float(engine.train_batch(iter(batches))))
    return {"batch_size": batch_size, "losses": losses}


def run_rank(rank: int, folder: Path) -> None:
    os.environ |= {"RANK": str(rank), "WORLD_SIZE": str(RANKS), "LOCAL_RANK": str(rank), "DS_ACCELERATOR": "cpu"}
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    torch.set_num_threads(1)
    dist.init_process_group("gloo", store=dist.FileStore(str(folder / "store"), RANKS), rank=rank, world_size=RANKS)
    deepspeed.init_distributed(dist_backend="gloo")
    results = {name: train(case) for name, case in CASES.items()}
    if rank == 0:
        (folder / "results.json").write_text(json.dumps(results))
    dist.barrier()


if __name__ == "__main__":
    torch.multiprocessing.start_processes(run_rank, (Path(sys.argv[1]),), nprocs=RANKS, start_method="fork")
