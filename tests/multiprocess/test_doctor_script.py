"""`elaswave doctor SCRIPT` notices a script that trains differently, and leaves its files alone."""

import json
import subprocess
import sys
from dataclasses import replace

import pytest
from support import warm

from elaswave.cli.doctor_script import without_secrets
from elaswave.cli.trial_table import Training, describe_failure, training_rows, world_size_row

SCRIPT = """
import os, shutil, sys, torch
from accelerate import Accelerator, DataLoaderConfiguration
from safetensors.torch import save_file
accelerator = Accelerator(dataloader_config=DataLoaderConfiguration("refused" in sys.argv))
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.randn(400, 4), 2)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01), loader)
scale = 2 if "differs" in sys.argv and "MASTER_PORT" in os.environ else 1  # an elastic job hides it
assert os.environ["WANDB_MODE"] == "disabled"
print("elaswave: as if it had quoted", sys.argv)
shutil.rmtree("old", ignore_errors=True)
for x in loader:
    accelerator.backward(scale * model(x).square().mean())
    optimizer.step()
    optimizer.zero_grad()
    torch.save(model.state_dict(), "new.pt")
    save_file(model.state_dict(), "weights")
"""
STOCK = Training(rates=[0.1] * 4, updates=[1.0] * 4, step_s=1.0, peak_bytes=1, device="host", draws=False)


def doctor(folder, *words):
    """Its status, and its table by rows."""
    command = [sys.executable, "-m", "elaswave", "doctor", "--workers=2", "--timeout=120", *words]
    environment = warm.inherited() | {"PYTHONPATH": warm.ENVIRONMENT["PYTHONPATH"]}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=280)
    assert "to attach to a bug report" in done.stdout, done.stdout + done.stderr
    report = (folder / done.stdout.split()[-1]).read_text()
    assert "open-sesame" not in report
    return done.returncode, {row["what"]: f"{row['ours']} {row['remark']}" for row in json.loads(report)["table"]}


@pytest.mark.parametrize("habit", ["differs"])
def test_a_script_is_compared_with_torchrun_and_with_a_kill(habit, tmp_path):
    files = {"train.py": SCRIPT, "weights": "trained", "old/result": "kept"}
    (tmp_path / "old").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    status, rows = doctor(tmp_path, "train.py", habit, "--hub_token", "open-sesame")
    assert status == (habit == "differs")
    assert habit in rows["size of an update"].lower()
    assert rows["learning rate"] == "0.01 agrees in 12 steps"
    assert rows["world size"] == "2 "
    assert rows["the same with fast numerics"].endswith(" x")
    assert rows["elastic"].startswith("yes")
    assert rows["bitwise identical"].startswith("yes")
    assert "a replacement has trained" in rows["time to recover"]
    assert {name: (tmp_path / name).read_text() for name in files} == files
    assert {path.name for path in tmp_path.iterdir()} == {"train.py", "weights", "old", "runs"}


@pytest.mark.parametrize(
    ("changes", "draws", "remark", "is_problem"),
    [
        ({"updates": [1.01] * 4}, False, "agrees in 4 steps", False),
        ({"updates": [1, 1, 2, 1]}, False, "DIFFERS in step 3", True),
        ({"updates": [1, 1, 2, 1]}, True, "within a factor of 1.5", False),
        ({"updates": [2, 2.3, 1.7, 2]}, True, "DIFFERS in the mean", True),
        ({"updates": [0.5] * 4}, True, "DIFFERS in the mean", True),
        ({"updates": [1, float("nan"), 1, 1]}, True, "DIFFERS in step 2", True),
        ({"rates": [0.1, 0.1, 0.1, 0.099]}, True, "DIFFERS in step 4", True),
        ({"rates": [0.1] * 8}, True, "4 steps, and 8", True),
    ],
)
def test_random_draws_excuse_other_updates_and_nothing_else(changes, draws, remark, is_problem):
    rows = [*training_rows(replace(STOCK, draws=draws), replace(STOCK, **changes))]
    assert remark in rows["updates" in changes].remark
    assert any(row.is_problem for row in rows) == is_problem


def test_lone_processes_are_no_run_to_compare_with():
    assert [world_size_row(replace(STOCK, world_size=size), 2).is_problem for size in (1, 2)] == [True, False]


@pytest.mark.parametrize("prefix", ["", "[rank1]: "])
def test_a_failed_run_shows_its_first_error(prefix):
    lines = ["Traceback (most recent call last):", '  File "train.py", line 3', "    f()", "KeyError: 'x'"]
    output = "".join(f"{prefix}{line}\n" for line in lines) + f"{lines[0]}\nChildFailedError: \n"
    assert describe_failure("has ended", output) == "it has ended: KeyError: 'x'"
    assert describe_failure("has ended", "loading\nno data\n") == "it has ended: no data"


def test_a_report_has_no_secrets():
    text = f"first1 sec=ond2 third3 https://me:word@host/ hf_{'a' * 30} public"
    words = ["--api-key=first1", "--password", "sec=ond2", "--name", "public"]
    shown = without_secrets(text, words, {"AWS_SECRET_ACCESS_KEY": "third3", "USER": "public"})
    assert shown == "SECRET SECRET SECRET https://SECRET@host/ SECRET public"
