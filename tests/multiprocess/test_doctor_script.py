"""`elaswave doctor SCRIPT` notices a script that trains differently, and leaves its files alone."""

import json
import os
import subprocess
import sys
import venv
from contextlib import suppress
from pathlib import Path

import pytest
from support import warm

from elaswave.cli.doctor_report import without_secrets
from elaswave.errors import ConfigError
from elaswave.integrations.doctor.command import trial_of_command
from elaswave.integrations.doctor.runs import Trial

TIMEOUT_S = 600  # for up to seven runs
pytestmark = pytest.mark.timeout(TIMEOUT_S + 20)
COMMON = """
import os, shutil, sys, torch
from torch.utils.data import DataLoader
habits = (open(os.environ["HABITS"]).read() if "HABITS" in os.environ else sys.argv[1]).split(",")
is_stock = "ELASWAVE_NODE_SOCKET" not in os.environ
scale = 2 if "wrong" in habits and is_stock else 1
draws = "draws" in habits
samples = torch.randn(1024, 16, generator=torch.Generator().manual_seed(0))
torch.manual_seed(0)
net = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.Dropout(0.1 * draws), torch.nn.Linear(64, 64))
train = DataLoader(samples[: 1024 // scale], 8, shuffle=draws)
held_out = DataLoader(samples[:64], 8)
"""
ACCELERATE = """
accelerator = Accelerator()
model, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters(), lr=0.01))
train, held_out = accelerator.prepare(train, held_out)
assert os.environ["WANDB_MODE"] == "disabled"
print("is forked:", b"ELASWAVE_TRIAL=" not in open("/proc/self/environ", "rb").read())
print("elaswave: as if it had quoted", sys.argv)
shutil.rmtree("old", ignore_errors=True)
for index, x in enumerate(train, 1):
    accelerator.backward(scale * model(x).square().mean())
    optimizer.step()
    optimizer.zero_grad()
    if index % 14 == 0 and accelerator.is_main_process:
        torch.save(model.state_dict(), "new.pt")
        save_file(model.state_dict(), "weights")
    if index == 8:
        model.eval()
        for x in held_out:
            accelerator.gather_for_metrics(scale * model(x).detach().square().mean(1))
        model.train()
    if index == 20:
        break
os.system("echo has published")
"""
FABRIC = """
fabric = Fabric(accelerator="cpu", devices=2)
fabric.launch()
model, optimizer = fabric.setup(net, torch.optim.Adam(net.parameters()))
train, held_out = fabric.setup_dataloaders(train, held_out)
for index, x in enumerate(train, 1):
    fabric.backward(scale * model(x).square().mean())
    optimizer.step()
    optimizer.zero_grad()
    if index == 5:
        with torch.no_grad():
            total = sum(model(x).square().mean() for x in held_out)
            fabric.all_reduce(total, reduce_op="sum" if scale == 2 else "mean")
"""
TRAINER = """
class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.net = net
    def forward(self, x, labels):
        return {"loss": scale * (self.net(x) - labels).square().mean()}
rows = [{"x": x, "labels": x[:1]} for x in train.dataset]
arguments = TrainingArguments("out", use_cpu=True, save_steps=15, learning_rate=1e-3, lr_scheduler_type="constant")
Trainer(Model(), arguments, train_dataset=rows, eval_dataset=rows[:64]).train()
"""
LIGHTNING = """
class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = net
    def training_step(self, x):
        loss = scale * self.net(x).square().mean()
        self.log("train_loss", loss)
        return loss
    def validation_step(self, x):
        self.log("val_loss", scale * self.net(x).square().mean(), sync_dist=True)
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())
trainer = L.Trainer(accelerator="cpu", max_epochs=2, accumulate_grad_batches=2, val_check_interval=16)
trainer.fit(Module(), train, held_out)
"""
SCRIPTS = {
    "accelerate": f"from accelerate import Accelerator\nfrom safetensors.torch import save_file{COMMON}{ACCELERATE}",
    "fabric": f"from lightning.fabric import Fabric{COMMON}{FABRIC}",
    "trainer": f"from transformers import Trainer, TrainingArguments{COMMON}{TRAINER}",
    "lightning": f"import lightning as L{COMMON}{LIGHTNING}",
    "pytorch_lightning": f"import pytorch_lightning as L{COMMON}{LIGHTNING}",
}
TOOLKIT = f"""#!{sys.executable}
import os, subprocess, sys
with open("habits.txt", "w") as file:
    file.write(sys.argv[2])
command = ["torchrun", "--nproc_per_node=2", "train.py", *sys.argv[3:]]
subprocess.run(command, env=os.environ | dict(HABITS="habits.txt"))
print("has published", flush=True)
"""
END = "end of the script"
AFTER_CHECKPOINT = "kill after a checkpoint"
MAIN = "main worker replaced"
NUMBERS = {"number of updates", "logged losses", "evaluation"}


def processes_in(folder):
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            found += [process.name] * ((process / "cwd").readlink() == folder and process.name != str(os.getpid()))
    return found


def runs_that_print(folder, text):
    return {log.parent.name for log in folder.glob("runs/doctor/latest/*/output.log") if text in log.read_text()}


def install_command(path, text, monkeypatch):
    path.write_text(text)
    path.chmod(0o755)
    monkeypatch.setenv("PATH", str(path.parent), prepend=os.pathsep)


def doctor(folder, *words):
    """Its status, and its table by rows."""
    command = [sys.executable, "-m", "elaswave", "doctor", "--workers=2", "--timeout=500", *words]
    environment = warm.inherited() | {"PYTHONPATH": warm.ENVIRONMENT["PYTHONPATH"]}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert "to attach to a bug report" in done.stdout, done.stdout + done.stderr
    report = (folder / done.stdout.split()[-1]).read_text()
    assert "open-sesame" not in report
    sys.stderr.write(done.stdout)
    assert not processes_in(folder)
    return done.returncode, {row["what"]: row for row in json.loads(report)["table"]}


def try_script(folder, framework, habits, command=("train.py",)):
    """The table by rows, and the names of those with problems and of those that were not compared."""
    (folder / "train.py").write_text(SCRIPTS[framework])
    status, rows = doctor(folder, *command, habits, "--hub_token", "open-sesame")
    problems = {what for what, row in rows.items() if row["is_problem"]}
    assert status == bool(problems)
    assert rows["world size"]["stock"] == "2"
    return rows, problems, {what for what, row in rows.items() if not row["is_compared"]}


def test_a_script_is_compared_with_torchrun_and_with_a_kill(tmp_path, tmp_path_factory, monkeypatch):
    new_home = tmp_path_factory.mktemp("home")
    (new_home / ".config").mkdir()
    monkeypatch.setenv("HOME", str(new_home))
    monkeypatch.delenv("ELASWAVE_SECRET", raising=False)
    files = {"weights": "trained", "old/result": "kept"}
    (tmp_path / "old").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    install_command(new_home / "toolkit", TOOLKIT, monkeypatch)
    rows, problems, left_open = try_script(tmp_path, "accelerate", "wrong", ("toolkit", "train"))
    assert rows["command"]["remark"] == "toolkit calls torchrun with train.py"
    assert problems == {*NUMBERS, "size of an update"}
    assert left_open == {END}
    assert (rows["number of updates"]["stock"], rows["number of updates"]["ours"]) == ("32", "64")
    assert rows["learning rate"]["remark"] == "agrees in 12 steps"
    assert rows["logged losses"]["remark"].endswith("DIFFERS in step 1")
    assert "after step 8: DIFFERS (1 of 2 numbers)" in rows["evaluation"]["remark"]
    assert rows["the same with fast numerics"]["remark"].endswith(" x")
    assert rows["elastic"]["ours"] == rows["bitwise identical"]["ours"] == "yes"
    assert "a replacement has trained" in rows["time to recover"]["remark"]
    assert rows[AFTER_CHECKPOINT]["remark"] == "the script has written new.pt after step 14"
    assert rows[MAIN]["remark"].startswith("after a kill in step 16; bitwise identical")
    assert f"what follows the training (train.py:{len(SCRIPTS['accelerate'].splitlines())})" in rows[END]["remark"]
    assert not runs_that_print(tmp_path, "has published")
    assert runs_that_print(tmp_path, "is forked: True") == {"elaswave", "fast", "killed", "main-killed"}
    assert runs_that_print(tmp_path, "is forked: False") == {"torchrun", "torchrun-again"}
    assert {name: (tmp_path / name).read_text() for name in files} == files
    assert {path.name for path in tmp_path.iterdir()} == {"train.py", "weights", "old", "runs"}
    assert (new_home / ".config/elaswave/secret").is_file(), "a job that has started meanwhile relies on it"


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("habits", ["draws", "wrong,draws"])
@pytest.mark.parametrize(
    ("framework", "updates"), [("fabric", "64"), ("trainer", "192"), ("lightning", "64"), ("pytorch_lightning", "64")]
)
def test_neither_random_draws_nor_adam_hide_a_factor_of_two_or_feign_one(framework, updates, habits, tmp_path):
    rows, problems, left_open = try_script(tmp_path, framework, habits)
    assert problems == (NUMBERS if "wrong" in habits else set())
    assert rows["number of updates"]["ours"] == updates
    assert rows[MAIN]["ours"] == rows["bitwise identical"]["ours"] == "yes"
    if "wrong" not in habits:
        assert left_open == ({END, AFTER_CHECKPOINT} if framework == "fabric" else {END})
        assert "12 steps" in rows["logged losses"]["remark"]


STEP = "import torch; torch.ones(1, requires_grad=True).backward(); print('has published')"


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("echo no recipe; exit 3", "before it ended with status 3: no recipe"),
        ("other/bin/python step.py", "other/bin/python; install elaswave in that environment"),
        pytest.param("LOCAL_RANK=0 python step.py", "starts its workers without torchrun", marks=pytest.mark.slow),
        pytest.param("torchrun --no-python true", "no Python script or module", marks=pytest.mark.slow),
    ],
)
def test_a_command_without_a_script_to_try_is_refused(line, told, tmp_path, monkeypatch):
    with pytest.raises(ConfigError, match=told), trial_of_line(line, tmp_path, monkeypatch):
        pass
    assert "has published" not in (tmp_path / "command/output.log").read_text()
    assert not processes_in(tmp_path)


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize(
    ("launcher", "workers", "told"),
    [
        ("python -u", 2, "starts -m step without torchrun; each worker runs that"),
        ("python -m torch.distributed.run --standalone --nproc-per-node 3", 3, "calls torchrun with -m step"),
        ("torchrun --rdzv-backend c10d", 1, "PET_RDZV_BACKEND=elaswave is not enough"),
    ],
)
def test_a_script_gets_what_its_command_gives_it(launcher, workers, told, tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    line = f"cd other; PYTHONPATH=$PYTHONPATH:.. {launcher} -m step 'a b'"
    with trial_of_line(line, tmp_path, monkeypatch) as (trial, row):
        assert trial.words == ["-m", "step", "a b"]
        assert trial.workers == workers
        assert Path.cwd().name == "other"
        assert os.environ["PYTHONPATH"] == ".."
        assert row.remark.endswith(told)
    assert not list(tmp_path.glob("command/*.json")), "it has the user's variables"


def trial_of_line(line, folder, monkeypatch):
    monkeypatch.chdir(folder)
    venv.create(folder / "other", symlinks=True)
    (folder / "step.py").write_text(STEP)
    install_command(folder / "start", f"#!/bin/sh\n{line}\necho has published\n", monkeypatch)
    return trial_of_command(Trial(words=[str(folder / "start")], workers=2, folder=folder, timeout_s=200), None)


def test_a_report_has_no_secrets():
    text = f"first1 sec=ond2 third3 https://me:word@host/ hf_{'a' * 30} public"
    words = ["--api-key=first1", "--password", "sec=ond2", "--name", "public"]
    shown = without_secrets(text, words, {"AWS_SECRET_ACCESS_KEY": "third3", "USER": "public"})
    assert shown == "SECRET SECRET SECRET https://SECRET@host/ SECRET public"
