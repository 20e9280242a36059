"""Checkpoints of loops of one's own: which training they belong to, and what can be done with them."""

import _thread
import json
import operator
import os
import signal
import sys
import threading
from collections import deque
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from support.signals import signal_this_process
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew
from elaswave.cli.main import main
from elaswave.config import from_mapping
from elaswave.errors import ConfigError, NumericsError
from elaswave.job import connect_job
from elaswave.run.run_folder import RUN_FOLDER_VARIABLE
from elaswave.script.kept import KeptObjects
from elaswave.script.variables.names import Vocabulary
from elaswave.script.variables.script import older_access
from elaswave.state import states
from elaswave.state.checkpoint import migrate


@pytest.fixture(autouse=True)
def _seeded(torch_as_before) -> None:
    torch.manual_seed(0)


def train(*words: str, rate: float = 0.1, samples: int = 8, stop_at: int = 0, best: Any = None) -> list[int]:
    """Train for 6 steps, or until a signal comes in a step; returns the steps that were done.

    Args:
        best: values to keep besides the model.
    """
    done = []
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=rate)
    # without `done` of earlier runs
    own = ["--run.progress=false", "--checkpoint.every_steps=2", "--elasticity.script_state=off"]
    with ew.join(ew.load_config(None, [*own, *words])) as job:
        job.keep(model, optimizer, {} if best is None else best)
        for step in job.steps(DataLoader(TensorDataset(torch.ones(samples, 1)), 2), batches_per_step=2, steps=6):
            for (x,) in step:
                model(x).square().mean().backward()
            optimizer.step()
            done.append(step.number)
            if step.number == stop_at:
                signal_this_process(signal.SIGTERM)
    return done


def test_only_the_same_training_goes_on_in_a_folder(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    folder, auto = f"--checkpoint.folder={tmp_path}", "--checkpoint.resume=auto"
    torch.manual_seed(2)
    with pytest.raises(SystemExit):
        train(folder, rate=0.2, stop_at=3)
    with pytest.raises(ConfigError, match="has checkpoints of another run"):
        train(folder, rate=0.2)
    with monkeypatch.context() as edit:
        edit.setattr(nn, "Linear", type("Edited", (nn.Linear,), {}))
        with pytest.raises(ConfigError, match="the model changed after"):
            train(folder, auto, rate=0.2)
    told = capfd.readouterr().err
    assert f"resume={tmp_path / 'step-00000003'}" in told
    assert sorted(path.name for path in tmp_path.iterdir()) == ["step-00000002", "step-00000003"]
    with pytest.raises(ConfigError, match=r"groups.0.lr = 0.2, this run has 0.1; name another folder .*step-00000003"):
        train(folder, auto)
    with pytest.raises(ConfigError, match="has another training: with other data"):
        train(folder, auto, rate=0.2, samples=12)
    torch.manual_seed(3)
    assert train(folder, auto, rate=0.2) == [4, 5, 6], "a script may have a new seed in each start"
    assert "resumes with the checkpoint's setting: torch.manual_seed = 2, this run has 3" in capfd.readouterr().err
    torch.manual_seed(4)
    with pytest.raises(ConfigError, match=r"torch\.manual_seed = 2, this run has 4"):
        train(folder, auto, rate=0.2)
    assert sorted(path.name for path in tmp_path.glob("step-*")) == ["step-00000004", "step-00000006"]
    with pytest.raises(ConfigError, match=r"lr = 0.2, this run has 0.1, and loading the optimizer would undo"):
        train(folder, f"--checkpoint.resume={tmp_path}")
    monkeypatch.setenv("ELASWAVE_MAY_DIFFER", "optimizer")
    assert train(folder, f"--checkpoint.resume={tmp_path}") == []
    assert (
        "resumes with the checkpoint's setting: optimizer.groups.0.lr = 0.2, this run has 0.1" in capfd.readouterr().err
    )


@pytest.mark.parametrize("saved_as", [torch.bfloat16, torch.float32])
def test_an_optimizers_state_keeps_its_dtype_unless_the_model_has_another(saved_as):
    def kept(dtype):
        model = nn.Linear(1, 1, bias=False, dtype=dtype)
        objects = KeptObjects()
        objects.objects = [model, torch.optim.SGD(model.parameters(), momentum=0.9)]
        return objects, objects.objects[1], model.weight

    saved, optimizer, weight = kept(saved_as)
    optimizer.state[weight]["momentum_buffer"] = wide = torch.full((1, 1), 1 + 2**-20)
    loaded, optimizer, weight = kept(torch.bfloat16)
    loaded.load(saved.states())
    expected = wide if saved_as == torch.bfloat16 else wide.bfloat16()
    torch.testing.assert_close(optimizer.state[weight]["momentum_buffer"], expected, rtol=0, atol=0)


def test_values_of_numpy_come_back_as_they_were(tmp_path: Path):
    best = {"step": np.argmin([3, 1]), "error": np.float32(0.1), "losses": np.arange(3.0)}
    train(f"--checkpoint.folder={tmp_path}", best=best)
    found: dict[str, Any] = {}
    train(f"--checkpoint.folder={tmp_path}", "--checkpoint.resume=auto", best=found)
    assert {name: type(one) for name, one in found.items()} == {name: type(one) for name, one in best.items()}
    assert found["step"] == 1
    assert found["error"] == np.float32(0.1)
    assert found["losses"].tolist() == [0.0, 1.0, 2.0]


def test_a_value_that_cannot_be_stored_is_refused_in_the_first_step(tmp_path: Path):
    with pytest.raises(ConfigError, match=r"values\['best'\]\['model'\].*Linear can't be sent to other workers"):
        train(f"--checkpoint.folder={tmp_path}", best={"best": {"model": nn.Linear(1, 1)}})


def test_a_state_that_could_not_be_read_back_is_not_called_saved(tmp_path: Path, capfd: pytest.CaptureFixture[str]):
    class Reader:
        opened: object = None

        def state_dict(self) -> dict[str, object]:
            """Without the path in the first step, where the state is checked."""
            told, self.opened = {"opened": self.opened}, Path
            return told

        def load_state_dict(self, state: object) -> None:
            """Not called."""

    with pytest.raises(SystemExit):
        train(f"--checkpoint.folder={tmp_path}", "--run.progress=true", best=Reader(), stop_at=3)
    told = capfd.readouterr()
    assert "checkpoint of step 2 was not written: " in told.err
    assert "opened" in told.err
    assert "stopped after step 3 of 6. That step could not be saved" in told.err
    assert "--checkpoint.resume=" not in told.err
    assert not list(tmp_path.iterdir())


def test_a_resumed_training_goes_on_in_the_same_runs_of_trackers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """The launcher has named a run of W&B after the run folder, which is a new one."""
    opened: Any = SimpleNamespace(info=SimpleNamespace(run_id="m1"), id="w1")
    trackers: Any = SimpleNamespace(active_run=lambda: opened), SimpleNamespace(run=opened)
    for name, module in zip(("mlflow", "wandb"), trackers, strict=True):
        monkeypatch.setitem(sys.modules, name, module)
    train(f"--checkpoint.folder={tmp_path}")
    trackers[0].active_run, trackers[1].run = lambda: None, None
    monkeypatch.setenv("ELASWAVE_RUN_FOLDER", str(tmp_path / "20260101-000000-a"))
    monkeypatch.setenv("WANDB_RESUME", "allow")
    for given, expected in (("20260101-000000-a", "w1"), ("mine", "mine")):
        monkeypatch.setenv("WANDB_RUN_ID", given)
        monkeypatch.setenv("MLFLOW_RUN_ID", "")
        monkeypatch.delenv("MLFLOW_RUN_ID")
        train(f"--checkpoint.folder={tmp_path}", "--checkpoint.resume=auto")
        assert os.environ["WANDB_RUN_ID"] == expected
        assert os.environ["MLFLOW_RUN_ID"] == "m1"


class Pair(nn.Module):
    """Two layers with one weight, and a buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second, self.norm = nn.Linear(1, 1, False), nn.Linear(1, 1, False), nn.BatchNorm1d(1)
        self.second.weight = self.first.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.norm(self.second(self.first(x)))


def test_weights_of_a_loop_are_exported_for_load_state_dict(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    """Also those of several modules, whatever else the loop keeps."""
    target, one, two = tmp_path / "model.safetensors", Pair(), nn.Linear(1, 2)
    optimizer = torch.optim.AdamW([*one.parameters(), *two.parameters()])
    for modules in ([one], [one, two]):
        place = tmp_path / str(len(modules))
        config = ["--training.steps=1", "--run.progress=false", "--checkpoint.every_steps=1"]
        with ew.join(ew.load_config(None, [*config, f"--checkpoint.folder={place}"])) as job:
            job.keep({"best": 1}, *modules[:1], optimizer, *modules[1:])
            for step in job.steps(DataLoader(TensorDataset(torch.arange(4.0)[:, None]), 4), steps=1):
                for (x,) in step:
                    sum(module(x).square().mean() for module in modules).backward()
                optimizer.step()
        assert main(["export", str(place), str(target)]) == 0
        assert "tensors of step 1" in capsys.readouterr().out
        found = load_file(target)
        for number, module in enumerate(modules):
            prefix = f"{number}." if len(modules) > 1 else ""
            state = {name.removeprefix(prefix): value for name, value in found.items() if name.startswith(prefix)}
            assert state.keys() == module.state_dict().keys()
            assert all(torch.equal(value, state[name]) for name, value in module.state_dict().items())
    assert main(["export", str(place), str(target), "--universal"]) == 2
    assert "--universal = " in capsys.readouterr().err


def test_a_resumed_run_knows_what_the_script_has_changed(tmp_path: Path):
    words = f"--checkpoint.folder={tmp_path}", "--checkpoint.resume=auto", "--elasticity.script_state=share"
    with pytest.raises(SystemExit):
        train(*words, stop_at=3)
    assert train(*words) == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("kind", ["of all", "of the main worker", "a file", "a writer"])
def test_an_object_that_a_skipped_epoch_has_made_stops_the_resumed_run_if_it_has_state(kind, tmp_path: Path):
    def run(*words: str) -> Any:
        model, made = nn.Linear(1, 1), None
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with ew.join(ew.load_config(None, ["--run.progress=false", *words])) as job:
            job.keep(model, optimizer)
            for epoch in range(job.resume_epoch(), 4):
                for step in job.steps(DataLoader(torch.ones(2, 1))):
                    for x in step:
                        model(x).square().mean().backward()
                    optimizer.step()
                    if step.number == 1 and (kind != "of the main worker" or job.is_main):
                        others = {"a file": sys.stdin, "a writer": SimpleNamespace(path="log.txt")}
                        made = others.get(kind, SimpleNamespace(epoch=epoch))
            return made if job.is_main else None

    run(f"--checkpoint.folder={tmp_path}", "--checkpoint.every_steps=5")
    resume = f"--checkpoint.resume={tmp_path}/step-00000005"
    if kind.startswith("of"):
        with pytest.raises(ConfigError, match=r"has cost the true \S*made"):
            run(resume)
    else:
        assert run(resume) is None


def test_a_loop_that_is_still_open_at_the_exit_closes_in_silence(monkeypatch):
    model, errors, is_closed = nn.Linear(1, 1), [], threading.Event()
    monkeypatch.setattr(sys, "unraisablehook", errors.append)
    with suppress(ValueError), ew.join(ew.load_config(None, ["--run.progress=false"])) as job:
        job.keep(model, torch.optim.SGD(model.parameters(), lr=0.1))
        next(steps := job.steps(DataLoader(torch.ones(2, 1))))
        raise ValueError
    # As at the exit, no frame of Python lies above the loop.
    _thread.start_new_thread(list, (map(operator.call, [steps._steps.close, is_closed.set]),))
    assert (is_closed.wait(10), errors) == (True, [])


def test_without_a_replay_a_resumed_run_has_the_group_that_its_optimizer_got_later(tmp_path: Path):
    def weights_after(*words: str) -> list[float]:
        torch.manual_seed(0)
        model = nn.Linear(1, 1)
        optimizer = torch.optim.Adam([model.weight])
        with ew.join(ew.load_config(None, ["--run.progress=false", "--elasticity.script_state=off", *words])) as job:
            job.keep(model, optimizer)
            for step in job.steps(DataLoader(torch.ones(6, 1))):
                for x in step:
                    model(x).square().mean().backward()
                optimizer.step()
                if step.number == 2:
                    optimizer.add_param_group({"params": [model.bias], "lr": 0.1})
        return [model.weight.item(), model.bias.item()]

    expected = weights_after(f"--checkpoint.folder={tmp_path}", "--checkpoint.every_steps=4")
    assert weights_after(f"--checkpoint.resume={tmp_path}/step-00000004") == expected


def test_a_checkpoint_without_a_journal_makes_the_objects_that_the_script_lacks():
    def parts(*changes):
        return [(json.dumps(states.pack(change, tensors := [])), tensors) for change in changes]

    made = {
        "sums": (["Tensor", "float64", [2], "cpu"], ["values", None, torch.ones(2)]),
        "counts": (["array", "int64", [2]], ["values", None, 3]),
        "last": (["deque", 2], ["items", None, [4, 5]]),
        "seen": (["defaultdict", "builtins", "list"], ["key", "a", 6]),
        "head": (["object", "torch.nn", "Identity"], ["attribute", "training", False]),
    }
    variables = parts(*(["attribute", name, {"object": [f"script.{name}"]}] for name in made))
    listing = [(f"script.{name}", kind, False, parts(change)) for name, (kind, change) in made.items()]
    script = SimpleNamespace()
    stored = [[("script", ["there"], False, variables), *listing], []]
    assert not migrate.restore_variables(stored, {"script": script}, older_access(Vocabulary()))
    assert script.sums.tolist() == [1, 1]
    assert script.sums.dtype == torch.float64
    assert script.counts.tolist() == [3, 3]
    assert script.last == deque([4, 5])
    assert script.last.maxlen == 2
    assert script.seen["a"] == 6
    assert script.seen["b"] == []
    assert script.head(7) == 7
    assert script.head.training is False


@pytest.mark.parametrize(
    ("path", "kind", "value"),
    [
        ("other", ["deque", 1], {"code": ["os", "getpid"]}),
        ("other", ["deque", 1], {"tuple": ["builtins", "sorted", [1]]}),
        ("other", ["code", "os", "getpid"], {"object": ["other"]}),
        ("script.os.getpid", ["there"], {"object": ["script.os.getpid"]}),
        ("script.train.__globals__", ["there"], {"object": ["script.train.__globals__"]}),
    ],
)
def test_a_checkpoint_without_a_journal_cannot_name_a_function_of_python(path, kind, value):
    part = json.dumps(states.pack(["attribute", "hook", value], [])), []
    script = SimpleNamespace(os=os, train=train, hook=None)
    stored = [[("script", ["there"], False, [part]), (path, kind, False, [])], []]
    assert "script" in migrate.restore_variables(stored, {"script": script}, older_access(Vocabulary()))
    assert script.hook is None


@pytest.mark.parametrize(
    "error", [None, ValueError("a bug"), ConfigError("a", 1, "refused"), NumericsError("too large")], ids=repr
)
def test_an_early_end_saves_the_last_step_without_an_interval(error, tmp_path: Path, monkeypatch, capfd):
    def trained(day: int, *, ends_early: bool = False) -> tuple[list[int], float]:
        (run := tmp_path / f"2026010{day}-000000-a").mkdir()
        monkeypatch.setenv(RUN_FOLDER_VARIABLE, str(run))
        torch.manual_seed(0)
        model, done = nn.Linear(1, 1), []
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        words = ["--run.progress=false", "--elasticity.script_state=off", *["--checkpoint.resume=auto"] * (day > 1)]
        with ew.join(ew.load_config(None, words)) as job:
            job.keep(model, optimizer)
            for step in job.steps(DataLoader(torch.randn(8, 1), 2), batches_per_step=1, steps=6):
                if ends_early and error is not None and step.number == 4:
                    raise error
                if ends_early and error is None and step.number == 3:
                    signal_this_process(signal.SIGTERM)
                for x in step:
                    model(x).square().mean().backward()
                optimizer.step()
                done.append(step.number)
        return done, model.weight.item()

    _, healthy = trained(1)
    with pytest.raises(SystemExit if error is None else type(error)):
        trained(2, ends_early=True)
    assert "20260102-000000-a/last/step-00000003" in capfd.readouterr().err
    assert trained(3) == ([4, 5, 6], healthy)


def test_a_process_without_a_launcher_saves_at_a_stop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("ELASWAVE_RUNS", str(tmp_path))
    without_interval = "--checkpoint.every_steps=0", "--checkpoint.save_last=true"
    with pytest.raises(SystemExit):
        train(*without_interval, stop_at=3)
    (run,) = tmp_path.iterdir()
    assert train(*without_interval, f"--checkpoint.resume={run}") == [4, 5, 6]


def test_a_job_that_was_left_open_does_not_take_the_signals_of_the_next(tmp_path: Path):
    before = signal.getsignal(signal.SIGTERM)
    left_open = ew.join()
    with pytest.raises(SystemExit):
        train(f"--checkpoint.folder={tmp_path}", stop_at=3)
    assert (tmp_path / "step-00000003").exists()
    assert signal.getsignal(signal.SIGTERM) is before
    left_open.member.close()


def test_a_job_that_is_refused_at_once_gives_the_signals_back():
    before = signal.getsignal(signal.SIGTERM)
    with pytest.raises(ConfigError, match=r"elasticity\.collectives"):
        connect_job(from_mapping({"elasticity": {"collectives": "nccl"}, "training": {"device": "cpu"}}))
    assert signal.getsignal(signal.SIGTERM) is before
