"""An unedited script that calls its framework's barrier in every hook, and notes where that has not waited.

The arguments are the framework, and the rank that is killed in step 4.
"""

import os
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

kind, victim = sys.argv[1:]
LATE_S = 0.2  # how long rank 1 gives the other one to pass a barrier without it
DIED = Path("died")
torch.manual_seed(0)
samples = torch.randn(6, 4)


def meet(barrier, place, step=0):
    """Check the first barrier of each place before the kill, and those at the end."""
    rank = os.environ["RANK"]
    come, passed = Path(f"come-{place}"), Path(f"passed-{place}")
    is_checked = place in ("on_train_end", "on_fit_end", "after") or not DIED.exists()
    if rank == "1" and is_checked and not come.exists():
        deadline = time.monotonic() + LATE_S
        while not passed.exists() and time.monotonic() < deadline:
            time.sleep(0.01)
        come.write_text("late" if passed.exists() else "awaited")
    if step == 4 and rank == victim and not DIED.exists():
        DIED.touch()
        os.kill(os.getpid(), 9)
    barrier()
    if is_checked:
        passed.touch()
    if step == 7 and DIED.exists():
        from support.replaced import await_members

        await_members(sys.modules["elaswave.integrations.interface.launched"].role.job, 2)


class Model(torch.nn.Linear):
    def forward(self, x, return_loss=True):
        return {"loss": super().forward(x).square().sum()}


def train_with_trainer():
    transformers = __import__("transformers")

    def hook(name):
        def call(self, args, state, control, **_):
            meet(trainer.accelerator.wait_for_everyone, name, state.global_step * (name == "on_step_end"))

        return call

    names = "train_begin epoch_begin step_begin optimizer_step step_end log evaluate save epoch_end train_end"
    hooks = type("Hooks", (transformers.TrainerCallback,), {f"on_{name}": hook(f"on_{name}") for name in names.split()})
    options = {"per_device_train_batch_size": 1, "use_cpu": True, "disable_tqdm": True, "num_train_epochs": 4}
    arguments = transformers.TrainingArguments("out", save_strategy="epoch", eval_strategy="epoch", **options)
    rows = [{"x": x} for x in samples]
    trainer = transformers.Trainer(Model(4, 2), arguments, train_dataset=rows, eval_dataset=rows, callbacks=[hooks()])
    trainer.train()
    return trainer.accelerator.wait_for_everyone


def train_with_lightning():
    lightning = __import__("lightning")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model(4, 2)

        def training_step(self, x):
            return self.model(x)

        validation_step = training_step

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    def hook(name):
        def call(self, trainer, *_):
            if name == "on_save_checkpoint" and trainer.global_step < 3:  # only the job takes a state so early
                trainer.strategy.barrier(name)
                return
            meet(lambda: trainer.strategy.barrier(name), name, trainer.global_step * (name == "on_train_batch_end"))

        return call

    names = "fit_start train_start train_epoch_start train_batch_end validation_start validation_epoch_end "
    names += "validation_end save_checkpoint train_epoch_end train_end fit_end"
    hooks = type("Hooks", (lightning.Callback,), {f"on_{name}": hook(f"on_{name}") for name in names.split()})
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(accelerator="cpu", devices=2, max_epochs=4, callbacks=[hooks()], **quiet)
    trainer.fit(Module(), DataLoader(samples), DataLoader(samples))
    return trainer.strategy.barrier


meet(globals()[f"train_with_{kind}"](), "after")
