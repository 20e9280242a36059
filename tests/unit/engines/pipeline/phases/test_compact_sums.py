"""Compact sums of a pipeline have 32 bits, follow the gradients' size, and never overflow unnoticed."""

import copy
import json
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from support.events import Memory
from support.optimizing import run_attempts
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import TensorDataset

from elaswave.config import Config, Numerics
from elaswave.job import connect_job
from elaswave.run.events import Kind, Recorder
from elaswave.state.checkpoint.manifests import MANIFEST_FILE
from elaswave.state.numerics import scales
from elaswave.state.numerics.audit import SumAudit
from elaswave.state.numerics.flat_sums import Accumulator

BATCH, WIDTH = 8, 4
DATA = TensorDataset(*torch.randn(2, BATCH, WIDTH, generator=torch.Generator().manual_seed(0)))


def made() -> list[nn.Module]:
    torch.manual_seed(1)
    return [nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH)]


def trained(layers: list[nn.Module], checkpoint: dict[str, Any] | None = None, **training: Any) -> tuple[Any, list]:
    """Train the layers on the same batch in every step; returns the dtype of the sums, and the events."""
    training = {"steps": 3, "train_batch_size": BATCH, "micro_batch_size": 2, "numerics": "compact", **training}
    config = Config.model_validate({"training": training, "checkpoint": checkpoint or {}})
    sink = Memory()
    with connect_job(config, recorder=Recorder((sink,))) as job:
        model = job.pipeline(layers, DATA, loss=mse_loss)
        run_attempts(job, model, job.shard(partial(torch.optim.SGD, lr=0.1), model))
        (dtype,) = {accumulator.source.dtype for accumulator in model.parts.gradients.sums.values()}
    return dtype, sink.events


def weights_of(layers: list[nn.Module]) -> torch.Tensor:
    return nn.utils.parameters_to_vector(nn.Sequential(*layers).parameters()).detach()


class Passing(nn.Module):
    """Adds a little to the second half of its input, so that all layers that share `inner` have the same gradient."""

    def __init__(self, inner: nn.Module, *, is_last: bool) -> None:
        super().__init__()
        self.inner, self.is_last = inner, is_last

    def forward(self, parts: Any) -> Any:
        x, total = parts if isinstance(parts, tuple) else (parts, 0)
        total = total + self.inner(x) / 100
        return total if self.is_last else (x, total)


class Calling(nn.Module):
    def __init__(self, inner: nn.Module, calls: int) -> None:
        super().__init__()
        self.inner, self.calls = inner, calls

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return sum(self.inner(x) for _ in range(self.calls)) / self.calls


@pytest.mark.parametrize("where", ["in one layer", "in many layers"])
def test_a_weight_with_hundreds_of_uses_is_trained_as_by_torch(where: str):
    torch.manual_seed(1)
    inner = nn.Linear(WIDTH, WIDTH)
    tied: list[nn.Module] = [Passing(inner, is_last=number == 199) for number in range(200)]
    layers = tied if where == "in many layers" else [Calling(inner, 300)]
    plain = copy.deepcopy(nn.Sequential(*layers))
    mse_loss(plain(DATA.tensors[0]), DATA.tensors[1]).backward()
    torch.optim.SGD(plain.parameters(), lr=0.1).step()
    assert trained(layers, steps=1, micro_batch_size=BATCH)[0] is torch.int32
    torch.testing.assert_close(weights_of(layers), weights_of([plain]), rtol=0, atol=1e-5)


def test_a_resumed_run_has_the_same_bits_and_one_of_an_earlier_release_gets_32(tmp_path: Path):
    def resumed(name: str, steps: int, numerics: str = "compact") -> tuple[Any, torch.Tensor]:
        layers = made()
        checkpoint = {"folder": str(tmp_path / name), "every_steps": steps, "resume": "auto"}
        dtype, _ = trained(layers, checkpoint, steps=steps, numerics=numerics)
        return dtype, weights_of(layers)

    compact, exact = resumed("compact", 6)[1], resumed("exact", 6, "exact")[1]
    assert not torch.equal(compact, exact)
    resumed("new", 2)
    dtype, weights = resumed("new", 6)
    assert dtype is torch.int32
    assert torch.equal(weights, compact)

    resumed("old", 2, "exact")
    file = tmp_path / "old" / "step-00000002" / MANIFEST_FILE
    manifest = json.loads(file.read_text())
    manifest["config"]["training"]["numerics"] = "compact"
    file.write_text(json.dumps(manifest))
    dtype, weights = resumed("old", 6)
    assert dtype is torch.int32
    torch.testing.assert_close(weights, exact, rtol=0, atol=1e-5)


def test_steps_of_an_ordinary_run_are_not_reported_as_computed_again():
    assert [event for event in trained(made(), steps=30)[1] if event["kind"] == Kind.SCALES] == []


@pytest.mark.parametrize("num_micro_batches", [1, 6, 1024])
def test_the_vote_finds_the_best_scale_for_the_largest_gradient_of_all_workers(num_micro_batches: int):
    bound = scales.FIRST_COMPACT.bound(num_micro_batches)
    before = scales.FIRST_COMPACT.changed([scales.top_of(1.0)] * 5, bound, squared=False)
    workers = [{0: 3.0, 1: 0.01, 2: 0.0, 3: 1e9, 4: 1e-9}, {0: 0.5, 1: 0.002}, {0: 3.0, 3: 1.0}]
    total = sum(scales.encode_shifts(largest, before.gradients, bound, 5) for largest in workers)
    shifts = scales.decode_shifts(total)
    assert {index: shift in scales.FITTING_SHIFTS for index, shift in shifts.items()} == {0: 1, 1: 1, 3: 0, 4: 0}
    after = before.shifted(shifts, squared=False)
    best = [scales.exponent_for(scales.top_of(magnitude), bound) for magnitude in (3.0, 0.01, 1.0)]
    assert [after.gradients.get(index, 0) for index in range(3)] == best
    assert scales.Scales.from_scalars(after.to_scalars()) == after


@pytest.mark.parametrize("num_micro_batches", [1, 6, 64])
def test_the_largest_gradients_that_fit_do_not_overflow(num_micro_batches: int):
    bound = scales.FIRST_COMPACT.bound(num_micro_batches)
    exponent = scales.exponent_for(0, bound) - scales.FITTING_SHIFTS[0]
    gradient = torch.tensor([1 - 2.0**-24, 2.0**-24 - 1]).repeat(100_000)
    narrow, wide = Accumulator(len(gradient), numerics=Numerics.COMPACT), Accumulator(len(gradient))
    for _ in range(num_micro_batches):
        assert narrow.add(gradient, 0, exponent) == wide.add(gradient, 0, exponent)
    assert torch.equal(narrow.source.long(), wide.source)


def test_an_audit_accepts_sums_that_wrap_around_and_finds_any_flipped_bit():
    parts = torch.randint(-(2**31), 2**31, (3, 11), dtype=torch.int32, generator=torch.Generator().manual_seed(0))
    ranges = [(5, 9), (20, 27)]

    def agrees(total: torch.Tensor) -> bool:
        audit = SumAudit(1)
        for part in parts:
            audit.add_part(0, ranges, part)
        audit.add_total(ranges, total)
        return audit.digests().parts == [audit.digests().total]

    total = parts.sum(0).int()
    assert agrees(total)
    for bit in range(32):
        flipped = total.clone()
        flipped[bit % 11] ^= torch.tensor(1 << bit).int()
        assert not agrees(flipped)
