"""A pipeline's script reads, writes and freezes its parameters as in torch."""

import copy
import pickle
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import TensorDataset

import elaswave as ew
from elaswave.engines.pipeline.execution.stage import Stage
from elaswave.engines.pipeline.shards.weights import Weights
from elaswave.engines.pipeline_script import weights as script_weights
from elaswave.engines.pipeline_script.body import ScriptEnd
from elaswave.errors import ConfigError, Damaged
from elaswave.job import connect_job

STEPS = 6
X = torch.randn(16, 4, generator=torch.Generator().manual_seed(1))  # one batch, so that the order doesn't matter
Y = X.argmax(1) % 3
PRECISIONS = ["fp32", "bf16"]
FAILURES = threading.Lock()  # open while a failure is due; unlike a variable, a recovery does not set it back
FAILURES.acquire()


class Script:
    """A training whose hooks do nothing; `seen` gets what they read."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        self.net: Any = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3))
        self.optimizer: Any = torch.optim.SGD(self.net.parameters(), lr=0.3, momentum=0.5, weight_decay=0.1)
        self.seen = list[torch.Tensor]()
        self.prepare()

    def prepare(self) -> None: ...
    def before_passes(self, step: int) -> None: ...
    def before_update(self, step: int) -> None: ...
    def after_update(self, step: int) -> None: ...

    def in_torch(self) -> list[torch.Tensor]:
        for step in range(1, STEPS + 1):
            self.before_passes(step)
            self.optimizer.zero_grad()
            nn.functional.cross_entropy(self.net(X), Y).backward()
            self.before_update(step)
            self.optimizer.step()
            self.after_update(step)
        return [*self.net.parameters(), *self.seen]

    def in_pipeline(self, *settings: str, fails_in: int = 0) -> list[torch.Tensor]:
        with connect_job(ew.load_config(None, [f"--training.steps={STEPS}", *settings])) as job:
            model = job.pipeline(self.net, TensorDataset(X, Y), loss=nn.CrossEntropyLoss())
            optimizer = job.shard(self.optimizer, model)
            for attempt in job.attempts():
                with attempt:
                    self.before_passes(attempt.step)
                    model.forward_backward(attempt.micro_batches)
                    self.before_update(attempt.step)
                    if attempt.step == -fails_in:
                        fail_once()
                    optimizer.step()
                    if job.is_main:
                        self.after_update(attempt.step)
                    if attempt.step == fails_in:
                        fail_once()
        return [*self.net.parameters(), *self.seen]


def fail_once() -> None:
    if FAILURES.acquire(blocking=False):
        raise Damaged("a test cuts the block short")


class Averages(Script):
    def prepare(self) -> None:
        self.average: Any = AveragedModel(self.net)
        self.moving = [parameter.detach().clone() for parameter in self.net.parameters()]

    def before_passes(self, step: int) -> None:
        with torch.inference_mode():
            self.seen.append(self.net(X).sum())

    def before_update(self, step: int) -> None:
        self.seen.append(self.net[2].weight.norm().detach())

    @torch.no_grad()
    def after_update(self, step: int) -> None:
        torch._foreach_lerp_(self.moving, [*self.net.parameters()], 0.5)
        self.average.update_parameters(self.net)
        self.seen += [self.moving[0].clone(), self.average.module[4].weight.clone()]


class Clamps(Script):
    def after_update(self, step: int) -> None:
        self.net[0].weight.data.clamp_(-0.1, 0.1)
        with torch.no_grad():
            self.net[4].weight.mul_(0.9)


class WritesEarly(Script):
    def before_passes(self, step: int) -> None:
        self.net[0].weight.data = self.net[0].weight.data * 0.8
        if step == 3:
            nn.init.constant_(self.net[2].bias, 0.5)

    def before_update(self, step: int) -> None:
        self.net[0].bias.data.mul_(0.5)  # which the gradients of that step don't depend on any more


class LoadsEarlier(Script):
    def after_update(self, step: int) -> None:
        if step == 2:
            self.best = {name: weight.clone() for name, weight in self.net.state_dict().items()}
        if step in (4, STEPS):
            self.net.load_state_dict(self.best)
        if step == 5:
            for weight in self.net.state_dict().values():
                weight.mul_(2)


class KeepsTensors(Script):
    def prepare(self) -> None:
        self.kept = [self.net[0].weight.data, self.net.state_dict()["4.weight"]]

    def after_update(self, step: int) -> None:
        self.kept += [self.net[2].weight.detach()] * (step == 2)
        for kept in self.kept:
            kept.mul_(0.9)
        self.seen.append(torch.stack([kept.norm() for kept in self.kept]).sum())


class Freezes(Script):
    def prepare(self) -> None:
        self.net[2].requires_grad_(False)
        self.optimizer = torch.optim.AdamW(self.net.parameters(), lr=0.02, eps=0.01)

    def after_update(self, step: int) -> None:
        self.net[0].requires_grad_(step not in (1, 2))
        self.net[2].requires_grad_(step >= 3)


SCRIPTS = [Averages, Clamps, WritesEarly, LoadsEarlier, KeepsTensors, Freezes]


def assert_same(ours: list[torch.Tensor], wanted: list[torch.Tensor], tolerance: float = 0.0) -> None:
    torch.testing.assert_close(ours, wanted, rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize("precision", PRECISIONS)
@pytest.mark.parametrize("script", SCRIPTS)
def test_scripts_get_what_torch_gives(script: type[Script], precision: str, caplog: pytest.LogCaptureFixture) -> None:
    ours = script().in_pipeline(f"--training.precision={precision}")
    assert_same(ours, script().in_torch(), 1e-5 if precision == "fp32" else 2e-2)
    assert {type(parameter) for parameter in ours[:6]} == {nn.Parameter}
    assert "not used" not in caplog.text, "no write is taken for damage"


@pytest.mark.parametrize("fails_in", [3, -3])
@pytest.mark.parametrize("script", SCRIPTS[1:])
def test_a_repeated_body_writes_once(script: type[Script], fails_in: int) -> None:
    wanted = script().in_pipeline()
    assert_same(failing(script, fails_in), wanted)


def failing(script: type[Script], step: int) -> list[torch.Tensor]:
    """Train with one failure: behind the update of a step, or before that of the step `-step`."""
    FAILURES.release()
    result = script().in_pipeline(fails_in=step)
    assert FAILURES.locked()
    return result


@pytest.mark.parametrize("script", [Clamps, Freezes])
def test_a_checkpoint_has_what_the_script_has_done_in_its_step(script: type[Script], tmp_path: Path) -> None:
    saving = "--training.precision=bf16", "--checkpoint.every_steps=2", f"--checkpoint.folder={tmp_path}"
    wanted = script().in_pipeline(*saving, "--checkpoint.keep=9")
    first, *_, last = sorted(tmp_path.glob("**/*step*"))
    for checkpoint in (first, last):
        assert_same(script().in_pipeline(saving[0], f"--checkpoint.resume={checkpoint}"), wanted)


def test_writes_count_although_the_next_step_is_skipped() -> None:
    class Skips(Clamps):
        def before_update(self, step: int) -> None:
            if step == 3:
                self.optimizer.zero_grad()

    assert_same(Clamps().in_pipeline("--training.iterations_to_skip=[3]"), Skips().in_torch(), 1e-5)


def test_a_flipped_bit_is_found_beside_a_write(monkeypatch: pytest.MonkeyPatch) -> None:
    wanted = Clamps().in_pipeline()
    forward = Stage.forward
    FAILURES.release()

    def flipping(stage: Stage, step: int, *arguments: Any) -> Any:
        if step == 3 and FAILURES.acquire(blocking=False):
            stage.held.weights.unit(0)[0] += 1  # type: ignore[index]
        return forward(stage, step, *arguments)

    monkeypatch.setattr(Stage, "forward", flipping)
    assert_same(Clamps().in_pipeline(), wanted)
    assert FAILURES.locked()


def count_calls(monkeypatch: pytest.MonkeyPatch, owner: object, name: str) -> list[object]:
    calls, function = list[object](), getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: calls.append(None) or function(*arguments))
    return calls


def test_only_what_is_used_is_fetched_and_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    class Looks(Script):
        def after_update(self, step: int) -> None:
            self.optimizer.zero_grad()
            assert all(
                x.numel() and x.shape and x.dtype and x.device and x.requires_grad for x in self.net.parameters()
            )
            if step == 2:
                self.saved = self.net[0].state_dict()

    fetches = count_calls(monkeypatch, ScriptEnd, "gather")
    digests = count_calls(monkeypatch, script_weights, "digest_in_state")
    Looks().in_pipeline("--training.precision=bf16")
    assert (len(fetches), len(digests)) == (2, 4)


def test_weights_that_are_swapped_back_are_no_write(monkeypatch: pytest.MonkeyPatch) -> None:
    class Swaps(Script):
        def after_update(self, step: int) -> None:
            self.kept = [parameter.detach().clone() for parameter in self.net.parameters()]
            for parameter in self.net.parameters():
                parameter.data.zero_()

        @torch.no_grad()
        def before_passes(self, step: int) -> None:
            for parameter, kept in zip(self.net.parameters(), getattr(self, "kept", ()), strict=False):
                parameter.copy_(kept)

    wanted = Script().in_pipeline()
    monkeypatch.setattr(Weights, "overwrite", None)
    script = Swaps()
    script.in_pipeline()
    assert_same(script.kept, wanted)


@pytest.mark.parametrize("copied", [copy.deepcopy, lambda net: pickle.loads(pickle.dumps(net))])
def test_copies_are_plain_modules(copied: Callable[[Any], Any]) -> None:
    class Copies(Script):
        def after_update(self, step: int) -> None:
            other = copied(self.net)
            assert {type(parameter) for parameter in other.parameters()} == {nn.Parameter}
            other.state_dict()["0.bias"].zero_()
            self.seen.append(other(X).detach())

    assert_same(Copies().in_pipeline("--training.precision=bf16"), Copies().in_torch(), 2e-2)


def test_a_weight_that_is_absent_while_the_jobs_code_runs_raises() -> None:
    script = Script()
    read = []

    def read_weight(*_: object) -> None:
        with pytest.raises(RuntimeError, match="not in a callback, layer or dataset"):
            script.net[0].weight.norm()
        read.append(True)

    script.net[2].register_forward_pre_hook(read_weight)
    assert_same(script.in_pipeline("--training.precision=bf16"), Script().in_torch(), 2e-2)
    assert read


def test_a_read_that_torch_does_not_announce_raises() -> None:
    class Constructs(Script):
        def after_update(self, step: int) -> None:
            with pytest.raises(RuntimeError, match=r"give p\.detach"):
                torch.as_tensor(self.net[0].weight, dtype=torch.float64)
            assert torch.as_tensor(self.net[0].weight.detach(), dtype=torch.float64).isfinite().all()

    Constructs().in_pipeline("--training.precision=bf16")


def test_an_error_saves_the_step_from_which_the_same_bits_follow(tmp_path: Path) -> None:
    class Fails(Clamps):
        def before_update(self, step: int) -> None:
            self.net[2].weight.data.mul_(0.9)
            if step == 3 and FAILURES.acquire(blocking=False):
                raise KeyError(step)

    wanted = Fails().in_pipeline("--training.precision=bf16")
    saving = "--training.precision=bf16", "--checkpoint.every_steps=100", f"--checkpoint.folder={tmp_path}"
    FAILURES.release()
    with pytest.raises(KeyError):
        Fails().in_pipeline(*saving)
    (checkpoint,) = tmp_path.glob("**/step-*")
    assert_same(Fails().in_pipeline(saving[0], f"--checkpoint.resume={checkpoint}"), wanted)


def test_what_cannot_take_effect_is_refused() -> None:
    class Casts(Script):
        def after_update(self, step: int) -> None:
            self.net.double()

    with pytest.raises(ConfigError, match="another shape or dtype"):
        Casts().in_pipeline()
    with pytest.raises(ConfigError, match="only carried with its variables"):
        Clamps().in_pipeline("--elasticity.script_state=off")


def test_a_large_tensor_of_the_script_changes_beside_absent_weights() -> None:
    class Sums(Script):
        def prepare(self) -> None:
            self.seen.append(torch.zeros(1 << 20))

        def after_update(self, step: int) -> None:
            self.seen[0] += step

    assert_same(Sums().in_pipeline("--training.precision=bf16"), Sums().in_torch(), 2e-2)
