"""The commands with which users check their GPUs work on torch's CUDA build."""

import json
import subprocess
import sys

import pytest
from support import warm
from support.cuda.jobs import MARKS
from support.cuda.machine import MISUSES, Machine

from elaswave.lab.bench.accelerator import PARTS

TIMEOUT_S = 600
pytestmark = [*MARKS, pytest.mark.timeout(TIMEOUT_S + 60)]
NEED_A_REAL_GPU = {
    "attention over a padded batch needs no table of all pairs",
    "its backward pass in parts has torch's gradients, and repeats its bits",
    "Triton's kernels have the bits of torch's",
}
SCRIPT = """
import sys, torch
from accelerate import Accelerator, FullyShardedDataParallelPlugin
plugin = FullyShardedDataParallelPlugin(fsdp_version=2) if "sharded" in sys.argv else None
accelerator = Accelerator(mixed_precision="bf16", fsdp_plugin=plugin)
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 4))
loader = torch.utils.data.DataLoader(torch.randn(400, 4), 2)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01), loader)
for x in loader:
    accelerator.backward(model(x).square().mean())
    optimizer.step()
    optimizer.zero_grad()
"""


def answer_of(folder, *words):
    machine = Machine(folder / "machine")
    command = [sys.executable, "-m", "elaswave", *words]
    environment = warm.inherited() | machine.variables()
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    sys.stderr.write(done.stderr + done.stdout)
    assert not machine.log(*MISUSES)
    return json.loads(done.stdout)


@pytest.mark.parametrize("kind", ["whole", "sharded"])
def test_doctor_finds_the_gpus_and_tries_a_script(kind, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    report = answer_of(tmp_path, "doctor", "--json", "--timeout=150", "train.py", kind)
    rows = {row["what"]: row for row in report["table"]}
    assert any(finding["found"].startswith("2 x cuda") for finding in report["findings"])
    assert report["ok"] is True
    assert report["workers"] == 2
    assert "agrees in 12 steps" in rows["size of an update"]["remark"]
    assert "a replacement has trained" in rows["time to recover"]["remark"]
    assert rows["bitwise identical"]["ours"] == "yes"


@pytest.mark.parametrize("part", PARTS)
def test_bench_accelerator(part, tmp_path):
    result = answer_of(tmp_path, "bench", "accelerator", "--json", "--parts", part)
    assert result["targets"] or result["contenders"]
    assert {target["name"] for target in result["targets"] if not target["met"]} <= NEED_A_REAL_GPU
    assert not any(note.startswith("left out") for note in result["notes"])
