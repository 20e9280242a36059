"""EWC with LoRA has the bits of one worker, if others are killed in the measurement and in the training."""

from pathlib import Path

import pytest
from support.tiny_gpt2 import save_tiny_gpt2
from support.training import ROOT, MiniJob, Starter, digests, fault

SHARDED = """
import torch
from peft import LoraConfig, get_peft_model
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew
from elaswave.lab.continual.lora import ElasticAdapters

torch.manual_seed(0)
old, new = (TensorDataset(torch.randn(24, 6), torch.randint(5, (24,))) for _ in range(2))
net = torch.nn.Sequential(torch.nn.Linear(6, 11), torch.nn.Tanh(), torch.nn.Linear(11, 5))
model = get_peft_model(net, LoraConfig(r=2, target_modules=["0", "2"]))
ewc = ElasticAdapters(model, 50)
with ew.join() as job:
    fully_shard(model)
    optimizer = torch.optim.AdamW([weight for weight in model.parameters() if weight.requires_grad], 0.01)
    job.keep(model, optimizer, ewc)
    ewc.measure(job, old, lambda batch: cross_entropy(model(batch[0]), batch[1]), samples_per_step=8)
    for step in job.steps(DataLoader(new, 4), batches_per_step=3, epochs=3):
        for x, y in step:
            cross_entropy(model(x), y).backward()
        ewc.pull()
        optimizer.step()
    penalty = ewc.penalty()
    if job.is_main:
        print(f"after: {penalty!r}")
"""


def compare(starter: Starter, folder: Path, script: list[str], faults: str) -> None:
    with MiniJob(starter, folder / "alone", workers=1, script=script) as job:
        alone = digests(job.wait())
        last_line = next(line for line in job.log().splitlines() if line.startswith("after: "))
    with MiniJob(starter, folder / "wounded", workers=3, script=script, faults=faults) as job:
        history = job.wait()
        assert len(history.faults) == 2
        assert digests(history) == alone
        assert last_line in job.log()


def test_the_example_loses_workers_and_ends_as_in_one_process(starter: Starter, tmp_path: Path) -> None:
    model = save_tiny_gpt2(tmp_path / "model")
    script = [str(ROOT / "examples/facts.py"), f"--model={model}", "--texts=32", "--steps=4", "--strength=100"]
    compare(starter, tmp_path, script, fault([2], "forward", 2) + fault([0], "forward", 5))


@pytest.mark.slow
def test_a_sharded_model_loses_workers_and_ends_as_in_one_process(starter: Starter, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SHARDED)
    compare(starter, tmp_path, [str(tmp_path / "train.py")], fault([2], "forward", 2) + fault([0], "forward", 6))
