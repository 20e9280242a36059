"""An unedited script that divides work among its ranks in hooks, and prints what all have done.

The arguments are the framework, the rank that is killed after step 3, and where: in its `part`, `turn` or `loop`.
"""

import json
import os
import sys
from pathlib import Path

import accelerate
import torch
import transformers
from accelerate.utils import broadcast_object_list, gather_object
from torch.utils.data import DataLoader

kind, victim, deadly_place = sys.argv[1:]
DIED = Path("died")
torch.manual_seed(0)
rows = [{"x": x} for x in torch.randn(32, 4)]


def die_once(place, step):
    if (place, step, os.environ["RANK"]) == (deadly_place, 3, victim) and not DIED.exists():
        DIED.touch()
        os.kill(os.getpid(), 9)


def divide(accelerator, step):
    if step == 5:
        from support.replaced import await_members

        await_members(sys.modules["elaswave.integrations.interface.launched"].role.job, 2)
    with accelerator.main_process_first(), accelerator.local_main_process_first():
        die_once("turn", step)
    with accelerator.split_between_processes([0, 1, 2, 3]) as part:
        die_once("part", step)
        done = gather_object(part)
    if accelerator.is_main_process:
        os.write(1, f"RESULT {step} = {json.dumps([len(part), done])};\n".encode())


def evaluate(trainer, step):
    loader = trainer.get_eval_dataloader(rows[:7])
    if trainer.is_world_process_zero():
        next(iter(loader))
    parts = []
    for batch in loader:
        die_once("loop", step)
        if step == 2:
            torch.distributed.barrier()
        parts.append(trainer.accelerator.gather_for_metrics(batch["x"]))
    is_whole = torch.equal(torch.cat(parts), torch.stack([row["x"] for row in rows[:7]]))
    if trainer.is_world_process_zero():
        os.write(1, f"LOOP {step} = {len(parts)} of {len(loader)}, {is_whole};\n".encode())


def precompute(accelerator):
    """Fill a cache as TRL does. A replacement finds it, and so leaves out the loop and the barrier."""
    if not Path("cache").exists():
        loader = accelerator.prepare(DataLoader(range(7), 2, shuffle=True))
        parts = [accelerator.gather_for_metrics(batch) for batch in loader]
        assert len(parts) == 2
        assert sorted(torch.cat(parts).tolist()) == [*range(7)]
        if accelerator.is_main_process:
            Path("cache").touch()
        accelerator.wait_for_everyone()
    assert accelerator.gather(torch.tensor(accelerator.process_index)).tolist() == [0, 1]
    assert broadcast_object_list([accelerator.process_index]) == [0]


class Model(torch.nn.Linear):
    def forward(self, x, return_loss=True):
        torch.distributed.barrier()
        return {"loss": super().forward(x).square().sum()}


def train_with_trainer():
    class Hooks(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            divide(trainer.accelerator, state.global_step)
            evaluate(trainer, state.global_step)

    options = {"fsdp": True} if kind.endswith("fsdp") else {"use_cpu": True}
    options |= {"per_device_train_batch_size": 1, "per_device_eval_batch_size": 2, "disable_tqdm": True}
    arguments = transformers.TrainingArguments("out", max_steps=10, save_strategy="no", **options)
    trainer = transformers.Trainer(Model(4, 2), arguments, train_dataset=rows, callbacks=[Hooks()])
    precompute(trainer.accelerator)
    evaluate(trainer, "before")
    trainer.train()
    evaluate(trainer, "after")
    divide(trainer.accelerator, "after")


def train_with_accelerate():
    accelerator = accelerate.Accelerator(fsdp_plugin=accelerate.FullyShardedDataParallelPlugin(fsdp_version=2))
    model = Model(4, 2)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.Adam(model.parameters()), DataLoader(rows[:20]))
    for step, batch in enumerate(loader, 1):
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        divide(accelerator, step)
    divide(accelerator, "after")


globals()[f"train_with_{kind.removesuffix('-fsdp')}"]()
