"""Where a loop can't do what plain torch would, it is refused, or told so once; and the remedy works."""

import copy
from contextlib import nullcontext
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import torch
from support.alone import joined
from torch import nn
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.errors import ConfigError, NumericsError
from elaswave.launch.worker.status import this_worker
from elaswave.script.loop.gradients.saved_scales import take_scales, with_scales


def train(updates, zeroes, *, zeroes_before=(), steps=12):
    """Calls the optimizer in the steps that `updates` has, and zero_grad in those of `zeroes`."""
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with joined(model, optimizer) as job:
        for step in job.steps(DataLoader(torch.ones(24, 1)), batches_per_step=2, steps=steps):
            if step.number in zeroes_before:
                optimizer.zero_grad(set_to_none=False)
            for x in step:
                model(x).sum().backward()
            if step.number in updates:
                optimizer.step()
            if step.number in zeroes:
                optimizer.zero_grad()


EVERY = range(1, 13)
BUT_ONE = [number for number in EVERY if number != 7]


@pytest.mark.parametrize(
    ("updates", "zeroes", "more", "told"),
    [
        ((4,), (4,), {"steps": 4}, "step 4.*of step 1 were never used.*batches_per_step=8"),
        ((1, 5, 9), (1, 5, 9), {}, "step 5.*of step 2 were never used"),
        ((2, 4), (), {"zeroes_before": (1, 3, 5)}, "step 2.*of step 1 were never used.*batches_per_step=4"),
        ((1, 2, 3, 4, 6, 8), (1, 2, 3, 4, 6, 8), {}, "step 8.*of step 7 were never used"),
    ],
)
def test_accumulation_over_steps_is_refused(updates, zeroes, more, told):
    with pytest.raises(ConfigError, match=told):
        train(updates, zeroes, **more)


@pytest.mark.parametrize(
    ("updates", "zeroes", "lines"),
    [(BUT_ONE, BUT_ONE, 1), ((4, 8, 12), (), 1), ((4, 8, 12), EVERY, 0), ((), (), 0), (EVERY, (), 0)],
)
def test_a_step_may_be_left_out(updates, zeroes, lines, capsys):
    train(updates, zeroes)
    assert capsys.readouterr().err.count("were never used") == lines


@pytest.mark.parametrize("hands_over", [False, True])
def test_gradients_in_the_memory_of_a_captured_graph_are_refused_or_handed_over(hands_over):
    model = nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    static = model.weight.grad = torch.zeros(1, 1)
    expected = model.weight.item() - 1.5
    refusal = nullcontext() if hands_over else pytest.raises(ConfigError, match="captured CUDA graph")
    with refusal, joined(model, optimizer) as job:
        for step in job.steps(DataLoader(torch.tensor([[1.0], [2.0]])), batches_per_step=2):
            for x in step:
                static.copy_(x)
                model.weight.grad = static.clone() if hands_over else None
            optimizer.step()
        assert model.weight.item() == pytest.approx(expected)


class Centered(nn.Linear):
    def __init__(self):
        super().__init__(1, 1)
        self.register_buffer("center", torch.zeros(1))
        self.register_buffer("seen", torch.tensor(0))

    def forward(self, x):
        self.center = 0.5 * self.center + 0.5 * x.mean(0)
        self.seen += len(x)
        return super().forward(x)


def centered(rules):
    model = Centered()
    with joined(model, buffers=rules) as job:
        for step in job.steps(DataLoader(torch.arange(32.0)[:, None], 8), batches_per_step=4, epochs=20):
            for x in step:
                model(x).mean().backward()
    return round(model.center.item(), 2), model.seen.item()


def test_buffers_follow_their_rules_and_are_refused_without(capsys):
    with pytest.raises(ConfigError, match=r"forward\(\) changes the buffers center, seen in every batch"):
        centered({})
    capsys.readouterr()
    assert centered({"center": "mean", "seen": "sum"}) == (15.5, 640)
    assert centered({"*": "first"}) == (3.5, 160)
    assert not capsys.readouterr().err


@pytest.mark.parametrize("norm", [nn.utils.spectral_norm, nn.utils.parametrizations.spectral_norm])
def test_a_spectral_norm_needs_no_rule_and_iterates_once_in_a_step(norm):
    model = norm(nn.Linear(8, 8))
    alone = copy.deepcopy(model)
    with joined(model) as job:
        for step in job.steps(DataLoader(torch.ones(12, 8)), batches_per_step=4):
            for x in step:
                model(x).mean().backward()
            alone(torch.ones(8))
    torch.testing.assert_close([*model.buffers()], [*alone.buffers()])


@pytest.mark.parametrize(
    ("rules", "told"),
    [({"centre": "mean"}, "is no buffer"), ({"seen": "mean"}, "floating-point"), ({"seen": "max"}, "give one of")],
)
def test_a_rule_that_cannot_hold_is_refused(rules, told):
    with pytest.raises(ConfigError, match=told):
        centered(rules)


def meet_nan(steps, *, guards=False, **checkpoint):
    """Train so many steps, of which the second has a NaN, and return the model."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(1, 1), nn.BatchNorm1d(1))
    optimizer = torch.optim.SGD(model.parameters())
    with ew.join(ew.Config(checkpoint=checkpoint, run={"progress": False})) as job:
        job.keep(model, optimizer)
        for step in job.steps(DataLoader(torch.tensor([1, 2, torch.nan, 4, 5, 6, 7, 8])[:, None], 2), steps=steps):
            for x in step:
                model(x).square().sum().backward()
            if nn.utils.clip_grad_norm_(model.parameters(), 1.0).isfinite() or not guards:
                optimizer.step()
            optimizer.zero_grad()
    return model


def test_a_nan_ends_a_process_without_a_launcher_with_its_last_good_step(tmp_path, monkeypatch):
    monkeypatch.setenv("ELASWAVE_RUNS", str(tmp_path))
    with pytest.raises(NumericsError, match="step 2 has a gradient that is nan"):
        meet_nan(4)
    (saved,) = tmp_path.glob("*/last/step-00000001")
    torch.testing.assert_close(meet_nan(1, resume=str(saved)).state_dict(), meet_nan(1).state_dict(), rtol=0, atol=0)


def test_a_script_may_skip_the_step_of_a_nan():
    assert meet_nan(2, guards=True)[0].weight.isfinite()


def test_an_unedited_script_trains_on_with_a_nan_and_keeps_its_good_checkpoints(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(this_worker, "is_unedited", True)
    meet_nan(4, folder=str(tmp_path), every_steps=1, keep=1)
    assert "weight is nan or infinite after step 2" in capsys.readouterr().err
    assert (tmp_path / "step-00000001").is_dir()


def test_a_checkpoint_of_the_script_goes_on_with_the_same_bits_from_its_position(tmp_path, capsys):
    def part(after=None, file="by_torch"):
        torch.manual_seed(0)
        data = torch.randn(64, 8) * 10.0 ** -torch.arange(8)
        model = nn.Linear(8, 1)
        optimizer = torch.optim.AdamW(model.parameters(), eps=1e-12)
        saved = torch.load(tmp_path / f"{file}.pt") if after else {}
        if after:
            model.load_state_dict(saved["model"])
            optimizer.load_state_dict(saved["optimizer"])
        numbers = []
        with joined(model, optimizer) as job:
            for step in job.steps(DataLoader(data, 4, True), batches_per_step=3, steps=9, after=saved.get(after, 0)):
                for x in step:
                    (1e-3 * model(x)).square().mean().backward()
                    numbers.append((step.number, step.batch_number))
                optimizer.step()
                if step.number == 4 and not after:
                    states = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
                    job.save(tmp_path / "by_job.pt", {**states, "step": 4})
                    torch.save({**states, "position": job.position, "step": 4}, tmp_path / "by_torch.pt")
        assert "elaswave_scales" not in optimizer.param_groups[0]
        return [optimizer.state[model.weight]["exp_avg"].tolist(), model.weight.tolist()], sorted({*numbers})

    expected, numbers = part()
    assert numbers[12:17] == [(5, 12), (5, 13), (5, 14), (6, 15), (7, 0)]
    assert part("position") == (expected, numbers[12:])
    assert part("step", "by_job") == (expected, numbers[12:])
    assert not capsys.readouterr().err
    assert part("step")[1] == numbers[12:]
    assert "save job.position" in capsys.readouterr().err


def test_a_step_that_is_computed_again_counts_once_for_the_script():
    model, seen, losses, computed = nn.Linear(1, 1, bias=False), 0, [], count()
    with joined(model) as job:
        for step in job.steps(DataLoader(torch.tensor([1.0, 1, 1e-9, 1e-9, 1e9, 1e9])[:, None]), batches_per_step=2):
            for x in step:
                model(x).sum().backward()
                seen += len(x)
                losses.append(x.item())
                next(computed)
    assert next(computed) == 10
    assert seen == len(losses) == 6


def test_a_resumed_run_never_loads_an_older_file_in_place_of_one_that_is_gone(tmp_path, capfd):
    def part(steps):
        model = nn.Linear(1, 1)
        words = ["--checkpoint.every_steps=2", f"--checkpoint.folder={tmp_path}", "--checkpoint.resume=auto"]
        with ew.join(ew.load_config(None, [*words, "--run.progress=false"])) as job, TemporaryDirectory() as folder:
            job.keep(model)
            best = Path(folder, "best.pt")
            torch.save("untrained", best)
            for step in job.steps(DataLoader(torch.ones(8, 1)), steps=steps):
                for x in step:
                    model(x).sum().backward()
                if step.number == 1:
                    job.save(best, "trained")
            return torch.load(best)

    assert part(2) == "trained"
    with pytest.raises(FileNotFoundError):
        part(4)
    assert "one path in all processes" in capfd.readouterr().err


@pytest.mark.parametrize("is_full", [False, True])
def test_torch_loads_a_distributed_optimizer_state_that_the_job_has_saved(is_full):
    from torch.distributed.checkpoint import state_dict as dcp

    model = nn.Linear(2, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    options = dcp.StateDictOptions(full_state_dict=is_full)
    saved = with_scales(dcp.get_optimizer_state_dict(model, optimizer, options=options), 4, [-3, 5])
    dcp.set_optimizer_state_dict(model, optimizer, saved, options=options)
    assert take_scales([optimizer], 4) == (None if is_full else [-3, 5])


def test_scales_are_found_in_the_files_of_earlier_releases():
    optimizer = torch.optim.SGD([{"params": nn.Linear(2, 1).parameters(), "elaswave_scales": [4, -3, 5]}])
    assert take_scales([optimizer], 4) == [-3, 5]
