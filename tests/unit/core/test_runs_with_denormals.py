"""A job flushes denormals to zero in forward, backward and optimizer; one that goes on does as it has begun."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest
import torch
from support.checkpoint_parts import forget_denormals
from support.optimizing import run_attempts
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew
from elaswave.config import DENORMALS_MARK, Config, Denormals, from_mapping
from elaswave.control.primary.compatibility import mismatch
from elaswave.core import identity
from elaswave.core.denormals import choose_denormals
from elaswave.errors import ConfigError
from elaswave.state.numerics import threads as denormals

SMALL = 1e-39
"""No float32 of this size has a full mantissa."""
DATA = TensorDataset(torch.ones(16, 1), torch.zeros(16, 1))


@pytest.fixture(autouse=True)
def _as_before(torch_as_before) -> Iterator[None]:
    yield
    assert not denormals.are_flushed()  # with the job its way to compute has ended


def is_zero() -> bool:
    """Whether all threads of torch take a denormal for zero here."""
    return not (torch.full((torch.get_num_threads() * denormals.PER_THREAD,), SMALL) * 1.0).count_nonzero()


class Look(torch.autograd.Function):
    """Changes nothing, and sees how it is computed."""

    seen: ClassVar[set[tuple[str, bool]]] = set()

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor) -> torch.Tensor:
        Look.seen.add(("forward", is_zero()))
        return x.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> torch.Tensor:
        Look.seen.add(("backward", is_zero()))
        return gradients[0]


class Net(nn.Module):
    """One weight that begins at zero, whose gradient is 1."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return Look.apply(x * self.weight)


def loss_sum(output: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return (output - targets).sum()


def weight_of(state: Any) -> float:
    """Its size, which is at most a denormal: told apart from zero by its bits."""
    (value,) = [one for one in state.values() if one.numel() == 1]
    return 0.0 if value.view(torch.int32).item() & 0x7FFFFFFF == 0 else 1.0


def config_of(*words: str) -> Config:
    return ew.load_config(None, ["--run.progress=false", "--training.threads=2", *words])


def layers(*words: str) -> float:
    """Train layers whose update is a denormal; returns 1 when it has counted."""
    with ew.join(config_of("--training.train_batch_size=4", "--training.steps=4", *words)) as job:
        net = Net()
        model = job.pipeline([net], DATA, loss=loss_sum)
        optimizer = job.shard(torch.optim.SGD(net.parameters(), lr=SMALL), model)
        run_attempts(job, model, optimizer)
    return weight_of(net.state_dict())


def loop(*words: str, own: Path | None = None, after: int = 0) -> float:
    """The same in a loop of one's own.

    Args:
        own: where the script keeps checkpoints of its own.
        after: steps that it has done before.
    """
    with ew.join(config_of("--elasticity.script_state=off", *words)) as job:  # without `Look.seen` of earlier runs
        net = Net()
        optimizer = torch.optim.SGD(net.parameters(), lr=SMALL)
        if after and own is not None:
            states = torch.load(own)
            net.load_state_dict(states[0]), optimizer.load_state_dict(states[1])
        job.keep(net, optimizer)
        for step in job.steps(DataLoader(DATA, 2), batches_per_step=2, steps=4, after=after):
            for x, y in step:
                loss_sum(net(x), y).backward()
            optimizer.step()
            Look.seen.add(("optimizer", is_zero()))
            if own is not None:
                torch.save([net.state_dict(), optimizer.state_dict()], own)
    return weight_of(net.state_dict())


@pytest.mark.parametrize("train", [layers, loop])
def test_a_new_job_takes_them_for_zero_wherever_it_computes(train: Any):
    _ = torch.randn(512, 512) @ torch.randn(512, 512)  # threads of torch that know nothing of it yet
    Look.seen = set()
    assert train() == 0.0
    assert {("forward", True), ("backward", True)} <= Look.seen
    assert all(zero for _, zero in Look.seen)
    Look.seen = set()
    assert train("--training.denormals=keep") == 1.0
    assert not any(zero for _, zero in Look.seen)


@pytest.mark.parametrize("train", [layers, loop])
def test_a_run_goes_on_as_it_has_begun(train: Any, tmp_path: Path):
    for begun in ("keep", "flush"):
        places = [f"--checkpoint.folder={tmp_path / begun}", "--checkpoint.every_steps=2", "--checkpoint.keep=9"]
        wanted = train(*places, f"--training.denormals={begun}")
        half = tmp_path / begun / "step-00000002"
        assert train(f"--checkpoint.resume={half}") == wanted
        assert train(f"--checkpoint.resume={half}", "--training.denormals=flush") == 0.0
        assert all(forget_denormals(half))
        Look.seen = set()
        assert train(f"--checkpoint.resume={half}", "--elasticity.script_state=off") == 1.0  # `seen` stays new
        assert not any(zero for _, zero in Look.seen)


def test_checkpoints_of_a_script_have_only_what_torch_puts_there(tmp_path: Path):
    own = tmp_path / "own.pt"
    assert loop(own=own) == 0.0
    states = torch.load(own)
    assert DENORMALS_MARK not in states[1]["param_groups"][0]
    assert loop(own=own, after=3) == 0.0
    states[1]["param_groups"][0][DENORMALS_MARK] = "flush"  # as an earlier release has left it
    torch.save(states, own)
    assert loop(own=own, after=3) == 0.0
    assert DENORMALS_MARK not in torch.load(own)[1]["param_groups"][0]


def test_where_a_processor_can_not_a_run_keeps_them_and_others_are_refused(monkeypatch: pytest.MonkeyPatch):
    able = identity.cpu_limits(Config())
    for module in (denormals, identity):
        monkeypatch.setattr(module, "can_flush", lambda: False)
    monkeypatch.setattr(torch, "set_flush_denormal", lambda _: False)
    unable = identity.cpu_limits(Config())
    member: Any = SimpleNamespace(config=Config(), flush_denormals=lambda: denormals.flush(True))
    member.set_config = lambda config: setattr(member, "config", config)
    choose_denormals(member, Denormals.AUTO)
    assert member.config.training.denormals is Denormals.KEEP
    member.config = Config()
    with pytest.raises(ConfigError, match="can't flush denormals to zero; use 'keep'"):
        choose_denormals(member, Denormals.FLUSH)
    a, b = (SimpleNamespace(versions=one, config_digest="same", address={}) for one in (able, unable))
    told = [mismatch(a, b, "b") or "", mismatch(b, a, "a") or ""]
    assert "the processor of worker b can't flush denormals to zero, those in the job can" in told[0]
    assert "the processor of worker a can flush denormals to zero, those in the job can't" in told[1]
    assert all("training.denormals = 'keep'" in one for one in told)
    assert mismatch(b, b, "b") is None
    assert identity.cpu_limits(from_mapping({"training": {"denormals": "keep"}})) == {}
